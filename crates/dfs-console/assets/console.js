// Theme toggle and live updates. Every page also works without this script.
"use strict";

const REFRESH_INTERVAL_MS = 2000;
// Time without a response after which the banner appears. The request continues.
const SLOW_RESPONSE_MS = 5000;
// Longer than the server's own limit for a page.
const REFRESH_TIMEOUT_MS = 15000;

const root = document.documentElement;
let lastUpdate = Date.now();

function loadTheme() {
  try {
    root.dataset.theme = localStorage.getItem("theme") ?? "";
  } catch {
    // Storage is disabled, so the system preference applies.
  }
}

function toggleTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const theme = (root.dataset.theme || system) === "dark" ? "light" : "dark";
  // Switching back to the system's theme also follows its later changes.
  root.dataset.theme = theme === system ? "" : theme;
  try {
    localStorage.setItem("theme", root.dataset.theme);
  } catch {
    // Storage is disabled, so the choice lasts until the next page.
  }
}

// Keeps the login token out of the address bar, the history and bookmarks.
function removeOneTimeParameters() {
  // Not URLSearchParams, which would corrupt values that are not UTF-8.
  const kept = location.search.slice(1).split("&").filter((pair) => pair && !/^(token|notice)=/.test(pair));
  const path = location.origin + location.pathname;
  history.replaceState(null, "", path + (kept.length ? "?" + kept.join("&") : "") + location.hash);
}

function isSelected(node) {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(node, true);
}

// Makes `current` equal to `wanted` with few changes, so that focus, selection, scroll positions
// and form input survive.
function patch(current, wanted) {
  if (current.isEqualNode(wanted) || ["INPUT", "SELECT", "TEXTAREA"].includes(current.nodeName)) {
    return;
  }
  if (current.nodeType !== Node.ELEMENT_NODE) {
    if (!isSelected(current)) current.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of current.getAttributeNames()) {
    if (!wanted.hasAttribute(name) && name !== "open") current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  patchChildren(current, wanted);
}

// Matches children by id, or else by tag name and order.
function patchChildren(parent, wanted) {
  const keyOf = (node) => `${node.nodeName}#${node.getAttribute?.("id") ?? ""}`;
  const unused = new Map();
  for (const child of parent.childNodes) {
    const key = keyOf(child);
    if (!unused.has(key)) unused.set(key, []);
    unused.get(key).push(child);
  }
  const children = [...wanted.childNodes].map((child) => {
    const match = unused.get(keyOf(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  for (const child of [...unused.values()].flat()) child.remove();

  children.forEach((child, index) => {
    if (parent.childNodes[index] === child) return;
    // Moving a node clears its focus and selection, so the nodes before it are moved instead.
    if (child.parentNode === parent && (child.contains(document.activeElement) || isSelected(child))) {
      while (parent.childNodes[index] !== child) parent.append(parent.childNodes[index]);
    } else {
      parent.insertBefore(child, parent.childNodes[index] ?? null);
    }
  });
}

function showOffline(headline, nextStep) {
  const seconds = Math.round((Date.now() - lastUpdate) / 1000);
  const age = seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
  const alert = document.getElementById("offline").content.cloneNode(true);
  alert.querySelector("strong").textContent = headline;
  alert.querySelector("span").textContent = `The data shown is ${age} old. ${nextStep}`;
  patchChildren(document.getElementById("banner"), alert);
  const health = document.getElementById("health");
  health.className = "badge dot unknown";
  health.dataset.level = "unknown";
  health.textContent = "Unreachable";
}

function showUnreachable() {
  showOffline("The console is unreachable.", "Check that dfsctl console is running. This page keeps retrying.");
}

async function refresh() {
  const content = document.getElementById("content");
  const isLive = content.dataset.refresh === "live";
  const response = await fetch(isLive ? location.href : "/frame", {
    headers: { "X-Console-Refresh": "1" },
    signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS),
  });
  if (response.status === 401) {
    showOffline("You are logged out.", "Open the URL that the console printed when it started.");
    return;
  }
  if (!response.ok) throw new Error(response.statusText);

  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  for (const id of ["cluster", "health", "banner"]) {
    patch(document.getElementById(id), page.getElementById(id));
  }
  const update = page.getElementById("content");
  // During an outage, the last content is more useful than an error page.
  if (isLive && update.dataset.status === "503" && content.dataset.status !== "503") {
    if (!page.getElementById("banner").hasChildNodes()) {
      showOffline("The cluster does not respond.", "This page keeps retrying.");
    }
    return;
  }
  if (isLive) {
    patch(content, update);
    document.title = page.title;
  }
  lastUpdate = Date.now();
}

async function keepRefreshing() {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, REFRESH_INTERVAL_MS));
    if (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    }
    const slow = setTimeout(showOffline, SLOW_RESPONSE_MS, "The console does not respond.", "This page keeps retrying.");
    await refresh().catch(showUnreachable);
    clearTimeout(slow);
  }
}

loadTheme();
removeOneTimeParameters();

document.addEventListener("change", (event) => {
  if (event.target.matches("form[data-autosubmit] select")) event.target.form.requestSubmit();
});

document.addEventListener("DOMContentLoaded", () => {
  // The login page has no frame.
  if (!document.getElementById("content")) return;
  document.getElementById("theme").addEventListener("click", toggleTheme);
  const navigation = document.querySelector(".sidebar nav");
  const current = navigation.querySelector("[aria-current]");
  if (current) navigation.scrollLeft = current.offsetLeft - (navigation.clientWidth - current.clientWidth) / 2;
  keepRefreshing();
});

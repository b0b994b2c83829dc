"""Delays TCP packets on the loopback interface of a new network namespace. Many kernels lack netem, so this uses a TUN device."""

import asyncio
import fcntl
import multiprocessing
import os
import struct
import subprocess
import sys
from pathlib import Path

DEVICE = "slow"
# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001


def ip(*arguments):
    subprocess.run(["ip", *map(str, arguments)], check=True, timeout=60)


def start(source):
    """Starts the link, whose connections come from the address `source`. Returns its round trip, with the seconds in `value`."""
    if subprocess.check_output(["ip", "-oneline", "link", "show", "up"]):
        sys.exit("error: cannot add a delay to a network that is in use; run this program with unshare --net")
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), TUN_WITHOUT_HEADER))
    for scope in ("all", DEVICE):
        settings = Path("/proc/sys/net/ipv4/conf", scope)
        (settings / "accept_local").write_text("1")
        (settings / "route_localnet").write_text("1")
        (settings / "rp_filter").write_text("0")
    ip("link", "set", "lo", "up")
    ip("link", "set", DEVICE, "up", "mtu", 65535, "txqueuelen", 10000)
    ip("route", "add", "127.0.0.0/8", "dev", DEVICE, "src", source, "table", 1)
    # The table of local addresses normally comes first.
    ip("rule", "add", "priority", 2, "table", "local")
    ip("rule", "delete", "priority", 0)
    context = multiprocessing.get_context("fork")
    round_trip = context.Value("d", 0.0, lock=False)
    context.Process(target=reflect, args=(device, round_trip), daemon=True).start()
    return round_trip


def divert(*selector):
    """Routes the packets that match `selector`, in the syntax of ip-rule(8), through the link."""
    ip("rule", "add", "priority", 1, "iif", "lo", "ipproto", "tcp", *selector, "table", 1)


def reflect(device, round_trip):
    """Returns each packet to the kernel after half of `round_trip`."""
    loop = asyncio.new_event_loop()
    loop.add_reader(device, lambda: loop.call_later(round_trip.value / 2, os.write, device, os.read(device, 1 << 17)))
    loop.run_forever()

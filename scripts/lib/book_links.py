"""An mdBook preprocessor that keeps links to files outside docs/ working on the documentation site.

The pages link to source files, CONTRIBUTING.md and other files by their relative paths in the repository, but mdBook
publishes only docs/. This program adds each such file to the book as a page, and points the links at that page. Markdown
files are rendered and searchable. Other files are shown as code, and book.toml leaves them out of the search index.

mdBook passes the book as JSON on standard input, and reads the changed book from standard output.
"""

import json
import posixpath
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The path of a Markdown link, without its anchor. A URL contains a colon, so it does not match.
LINK = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
LANGUAGES = {".rs": "rust", ".proto": "protobuf", ".toml": "toml", ".yaml": "yaml", ".json": "json", ".sh": "bash"}


def book_path(file):
    """Returns the path in the book of a file, given its path in the repository."""
    if file.startswith("docs/"):
        return file.removeprefix("docs/")
    if file.endswith(".md"):
        return f"repository/{file}"
    return f"repository/source/{file}.md"


def rewrite_links(text, file, linked):
    """Returns the Markdown `text` of `file` with links for the book. Appends new targets outside docs/ to `linked`."""

    def rewrite(match):
        target = posixpath.normpath(posixpath.join(posixpath.dirname(file), match[0]))
        if not (ROOT / target).exists():
            sys.exit(f"{file}: the link to {match[0]} leads nowhere")
        if not target.startswith("docs/") and target not in linked:
            linked.append(target)
        return posixpath.relpath(book_path(target), posixpath.dirname(book_path(file)) or ".")

    return LINK.sub(rewrite, text)


def render(file, linked):
    """Returns the Markdown of the page for a file or directory outside docs/."""
    path = ROOT / file
    if path.is_dir():
        entries = "".join(f"- [{entry.name}]({path.name}/{entry.name})\n" for entry in sorted(path.iterdir()))
        return rewrite_links(f"# {file}\n\n{entries}", file, linked)
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".md":
        return rewrite_links(text, file, linked)
    # The fence is longer than those of the examples in doc comments.
    return f"# {file}\n\n``````{LANGUAGES.get(path.suffix, 'text')}\n{text}\n``````\n"


def chapters(items):
    """Yields the chapters among the items of a book, at every depth."""
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def new_chapter(name, path, content, number, sub_items=()):
    """Returns an item of a book. mdBook derives the nesting in the sidebar from `number`, such as [3, 1]."""
    fields = {"name": name, "path": path, "content": content, "number": number, "sub_items": list(sub_items)}
    return {"Chapter": {**fields, "source_path": None, "parent_names": []}}


def main():
    # mdBook first runs `supports RENDERER`, to which exit code 0 means yes.
    if sys.argv[1:2] == ["supports"]:
        return
    _context, book = json.load(sys.stdin)
    linked = []
    for chapter in chapters(book["items"]):
        chapter["content"] = rewrite_links(chapter["content"], f"docs/{chapter['path']}", linked)

    # A new page can link to further files, so `linked` grows during this loop.
    contents = {}
    for file in linked:
        contents[file] = render(file, linked)

    number = 1 + max(chapter["number"][0] for chapter in chapters(book["items"]) if chapter["number"])
    files = sorted(contents, key=lambda file: ("/" in file, file))
    pages = [new_chapter(file, book_path(file), contents[file], [number, i]) for i, file in enumerate(files, 1)]
    title = "Files in the repository"
    index = f"# {title}\n\nThe documentation links to these files.\n\n"
    index += "".join(f"- [{file}]({book_path(file)})\n" for file in files)
    book["items"].append(new_chapter(title, "repository.md", index, [number], pages))
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()

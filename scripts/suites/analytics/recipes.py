"""Runs the `sh` and `python` blocks of a Markdown page in order. A `text` block is the expected output of the block before it.

Usage: recipes.py PAGE ROOT. Paths below /mnt and /var are moved below ROOT.
"""

import re
import subprocess
import sys
import time
from pathlib import Path

# The largest `stale` option on the page plus the default `attr_timeout`, in seconds.
STALENESS = 6


def run_block(language, code, root):
    """Returns the standard output of a block."""
    code = re.sub(r"(?<![\w/])/(mnt|var)/", lambda match: f"{root}{match[0]}", code)
    # mount(8) finds its helper only if the package is installed.
    code = code.replace("mount -t dfs ", "mount.dfs ")
    # A file, because multiprocessing may import the main module again.
    script = root / f"recipe.{language}"
    script.write_text(code)
    interpreter = {"sh": ["sh", "-eu"], "python": [sys.executable]}[language]
    # Not a pipe, which a mount in the background could keep open.
    output = root / "recipe.out"
    with output.open("w") as file:
        subprocess.run([*interpreter, script], check=True, stdout=file, timeout=60)
    return output.read_text()


def main():
    page, root = map(Path, sys.argv[1:])
    text = page.read_text(encoding="utf-8")
    compared = 0
    output = None
    for block in re.finditer(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        language, code = block.groups()
        line = text.count("\n", 0, block.start()) + 1
        if language == "text":
            if output != code:
                sys.exit(f"error: {page}:{line}: expected\n{code}but got\n{output}")
            compared += 1
            continue
        print(f"    {page}:{line}: {language}", flush=True)
        output = run_block(language, code, root)
        if language == "python" and "/mnt/dfs/" in code:
            # The block has written files, which the other mounts need not see before the bound has passed.
            time.sleep(STALENESS)
    if compared == 0:
        sys.exit(f"error: {page} contains no expected output")


if __name__ == "__main__":
    main()

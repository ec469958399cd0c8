"""Write the generated pages of docs/reference/: the API, settings, commands, limits and counters.

python docs/generate_reference.py            # write the pages
python docs/generate_reference.py --check    # exit 1 if a page differs from the code
"""

import argparse
import sys
from pathlib import Path
from typing import Final

from generator import api, tables

REFERENCE: Final = Path(__file__).resolve().parent / "reference"


def main() -> int:
    """Write the pages, or compare them."""
    cli = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    cli.add_argument("--check", action="store_true", help="write nothing; exit 1 on a difference")
    check = cli.parse_args().check
    differ = []
    for name, lines in (api.pages() | tables.pages()).items():
        path = REFERENCE / name
        text = "\n".join(lines).rstrip() + "\n"
        if not path.exists() or path.read_text("utf-8") != text:
            differ.append(name)
            if not check:
                path.write_text(text, "utf-8")
    if differ:
        sys.stdout.write(f"{'differ from the code' if check else 'written'}: {', '.join(differ)}\n")
    return int(check and bool(differ))


if __name__ == "__main__":
    sys.exit(main())

"""`python -m crdtpubsub COMMAND`, for an environment whose scripts are not on PATH."""

import sys

from crdtpubsub.cli.__main__ import main_of_process

if __name__ == "__main__":
    sys.exit(main_of_process())

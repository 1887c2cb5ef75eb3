"""Start the pipeline, or review its draft.

python -m examples.document_pipeline start report.txt
python -m examples.document_pipeline approve TASK_ID
"""

import argparse
import getpass
from pathlib import Path

from examples.document_pipeline.tasks import Review, app, process


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="document_pipeline")
    parser.add_argument("action", choices=("start", "approve", "reject"))
    parser.add_argument("subject", help="a text file to start, or the task id to review")
    given = parser.parse_args(arguments)
    if given.action == "start":
        print(process.send(Path(given.subject).resolve()).id)
    else:
        review = Review(is_approved=given.action == "approve", reviewer=getpass.getuser())
        app.handle(given.subject).signal("review", review)


if __name__ == "__main__":
    main()

"""An MCP server on standard input and output, which notes its starts and calls in a file."""

import sys
from pathlib import Path

from fastmcp import FastMCP

server = FastMCP("shop", instructions="Look orders up.")


def note(line):
    with Path(sys.argv[1]).open("a") as file:
        file.write(f"{line}\n")


@server.tool
def lookup(order: int) -> str:
    note(f"lookup {order}")
    return f"order {order}"


note("start")
server.run(show_banner=False)  # the banner looks for a newer release

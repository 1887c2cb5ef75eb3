"""Converts the filters of a request once, so that the handlers of every backend read only `where`."""

from functools import partial

from tq.broker.backend import Handler, HandlerTable, Peer, ReplyCallback
from tq.errors import BadRequest
from tq.messages import Request, SearchTasks
from tq.messages.filters import with_where


def converting_filters(handlers: HandlerTable) -> HandlerTable:
    """Return the table with a conversion before each handler whose request has `where`."""
    return {
        request: partial(_convert, handler) if "where" in request._fields else handler
        for request, handler in handlers.items()
    }


def _convert(handler: Handler, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
    try:
        converted = with_where(request, is_search=type(request) is SearchTasks)
    except BadRequest as error:
        on_reply(error)
    else:
        handler(peer, converted, on_reply)

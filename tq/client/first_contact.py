"""Serves programs that give up on finding a broker sooner than on a call, as Celery and `tq-admin` do."""

from tq.client.sync.client import Client
from tq.dialling.lookups import look_up_ahead


def look_up_nodes(client: Client) -> int:
    """Wait for a slow name server before a short timeout starts, and return how many nodes the client has.

    They are its addresses, or the hosts behind its one name.
    """
    pool = client._pool()
    routes = pool.routes()
    if not pool.is_connected:
        look_up_ahead(*routes)
    return max(len(routes), routes[0].host_count)

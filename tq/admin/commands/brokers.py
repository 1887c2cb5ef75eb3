"""Commands about queues, workers, the broker and its cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from tq import json_views
from tq.admin.output import tables
from tq.admin.output.model import KeyValues
from tq.admin.output.printer import Result, run_query, show
from tq.admin.session import EXIT_REFUSED, call, connected_for_write, options_of
from tq.clock import SystemClock
from tq.messages import AddNode, Cluster, Health, RemoveNode, Stats, TransferLeadership, Workers

if TYPE_CHECKING:
    from tq.client.sync import Client

Queue = Annotated[str, typer.Argument(metavar="QUEUE", help="The queue's name.")]


def pause(
    context: typer.Context,
    queue: Queue,
    reason: Annotated[
        str, typer.Option(metavar="TEXT", help="Why; shown to whoever asks why tasks wait.")
    ] = "",
) -> None:
    """Hand out nothing from a queue until it is resumed. Running tasks go on."""
    options = options_of(context)
    with connected_for_write(options) as client:
        client.pause_queue(queue, reason)
    show(_queue(queue, is_paused=True), options)


def resume(context: typer.Context, queue: Queue) -> None:
    """Hand out from a paused queue again."""
    options = options_of(context)
    with connected_for_write(options) as client:
        client.resume_queue(queue)
    show(_queue(queue, is_paused=False), options)


def workers(context: typer.Context) -> None:
    """Show the connected workers: what they serve, how busy they are, when they were last heard."""
    run_query(options_of(context), lambda client: _workers(Workers(client.workers())))


def drain_worker(
    context: typer.Context,
    worker: Annotated[
        str, typer.Argument(metavar="ID", help="The worker's id, or one of its sessions' as UUID.")
    ],
) -> None:
    """Have a worker finish what it runs and go. It is handed nothing more; `workers` shows it draining till it is gone."""
    options = options_of(context)
    with connected_for_write(options) as client:
        sessions = client.drain_worker(worker)
    facts = KeyValues([("worker", worker), ("status", "draining"), ("sessions", ", ".join(sessions))])
    show(Result({"worker": worker, "sessions": list(sessions), "status": "draining"}, [facts]), options)


def stats(context: typer.Context) -> None:
    """Show counts and ages, in all and queue by queue."""
    run_query(options_of(context), lambda client: _stats(client.stats()))


def queue_depth(context: typer.Context) -> None:
    """Show waiting tasks as bars, by priority and by queue."""
    run_query(options_of(context), lambda client: _depths(client.stats()))


def health(context: typer.Context) -> None:
    """Say whether the broker is well; exit code 1 when it is not."""
    result = run_query(options_of(context), lambda client: _health(client.health()))
    if not result.is_healthy:
        raise typer.Exit(EXIT_REFUSED)


def cluster_status(context: typer.Context) -> None:
    """Show the members, who leads and who lags."""
    run_query(options_of(context), _standing)


def transfer_leadership(
    context: typer.Context,
    node: Annotated[
        str, typer.Argument(metavar="[NODE]", help="Who is to lead; else the member that is furthest on.")
    ] = "",
) -> None:
    """Hand the lead of a cluster to another node."""
    _change(context, TransferLeadership(node))


def add_node(
    context: typer.Context,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The new node's id.")],
    address: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Where its peers reach it.")],
    observer: Annotated[
        bool, typer.Option("--observer", help="Keep it an observer: it holds a copy and does not vote.")
    ] = False,
) -> None:
    """Take a node into a cluster: it learns everything first, and then votes.

    Start it before, with raft.join: true. With the name of a member: give that another address, make it an observer, or
    let it vote again.
    """
    _change(context, AddNode(node, address, votes=not observer))


def remove_node(
    context: typer.Context, node: Annotated[str, typer.Argument(metavar="NODE", help="The node's id.")]
) -> None:
    """Take a node out of a cluster; a leader hands over first. Stop the node then: it is not heard any more."""
    _change(context, RemoveNode(node))


def _change(context: typer.Context, request: AddNode | RemoveNode | TransferLeadership) -> None:
    """Ask for it and show the cluster as it is then."""
    options = options_of(context)
    with connected_for_write(options) as client:
        reply = call(client, request, Cluster)
    show(_cluster(reply), options)


def _queue(queue: str, *, is_paused: bool) -> Result:
    facts = KeyValues([("queue", queue), ("status", "paused" if is_paused else "running")])
    return Result({"queue": queue, "paused": is_paused}, [facts])


def _workers(reply: Workers) -> Result:
    return Result(json_views.of_workers(reply), tables.of_workers(reply, SystemClock().now_ms()))


def _stats(reply: Stats) -> Result:
    return Result(json_views.of_stats(reply), tables.of_stats(reply))


def _depths(reply: Stats) -> Result:
    return Result(json_views.of_depths(reply), tables.of_depths(reply))


def _standing(client: Client) -> Result:
    """The members, and, where nobody leads, what the node that answers knows of the reasons."""
    reply = client.cluster()
    result = _cluster(reply)
    if reply.leader:
        return result
    problems = client.health().problems
    facts = KeyValues([("problem", problem) for problem in problems])
    return Result({**result.document, "problems": list(problems)}, [*result.view, facts])


def _cluster(reply: Cluster) -> Result:
    return Result(json_views.of_cluster(reply), tables.of_cluster(reply))


def _health(reply: Health) -> Result:
    return Result(json_views.of_health(reply), tables.of_health(reply), is_healthy=reply.status == "healthy")

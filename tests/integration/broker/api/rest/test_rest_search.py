"""The search and timings endpoints against a real broker."""

from urllib.parse import quote

from tests.integration.broker.api.rest.serving import failed, get, running
from tests.support.json_schemas import conforming
from tq.json_views.stats import SERIES, TIMINGS
from tq.json_views.tasks import SEARCH_PAGE

INVALID = {
    "/search?text=" + "x" * 256: "text",
    "/search?argument=a%0Ab": "argument",
    "/search?since=yesterday": "since",
    "/search?since=2030-01-02&until=2030-01-01": "since must be earlier",
    "/search?limit=101": "limit",
    "/search?cursor=x": "cursor",
    "/timings?minutes=10081": "minutes",
    "/series?minutes=0": "minutes",
    "/releases?minutes=10081": "minutes",
    "/failures?release=" + "x" * 101: "release",
}


async def test_search_and_timings(tmp_path):
    text = "50% & <b>'; --"

    async with running(tmp_path) as broker:
        ids = [await broker.submit(payload_json={"note": text}) for _ in range(2)]
        await failed(broker, "boom")

        first = await get(broker, f"/search?text={quote(text)}&limit=1&since=2001-01-01T00:00:00Z")
        second = await get(broker, f"/search?text={quote(text)}&cursor={first['next_cursor']}")
        assert [task["task_id"] for task in first["tasks"] + second["tasks"]] == ids[::-1]
        assert conforming(SEARCH_PAGE, second)["tasks"][0]["arguments"] == f'{{"note": "{text}"}}'
        assert second["next_cursor"] is None
        assert (await get(broker, "/search?until=2001-01-01T00:00:00Z"))["tasks"] == []

        listed = (await get(broker, "/tasks?status=pending&with_arguments=true"))["tasks"]
        assert listed[0]["arguments"] == second["tasks"][0]["arguments"]
        (timings,) = conforming(TIMINGS, await get(broker, "/timings?minutes=5"))["task_types"]
        assert (timings["task_type"], timings["error_rate"]) == ("t", 1)
        week = conforming(SERIES, await get(broker, "/series?minutes=10080&task_type=t"))
        assert (week["step_seconds"], sum(filter(None, week["failed"]))) == (10_800, 1)
        (match,) = conforming(SEARCH_PAGE, await get(broker, "/search?text=BOOM"))["matches"]
        assert match == {"field": "error", "excerpt": "boom", "attempt": 1}

        for path, cause in INVALID.items():
            answer = await broker.http.get(f"/api/v1{path}")
            assert (answer.status_code, cause in answer.json()["error"]) == (400, True), answer.text

"""Shorthand for submitting workflows over REST."""


def task(task_type, arguments=None, *, queue="flows", **options):
    payload = {} if arguments is None else {"payload_json": arguments}
    return {"task": {"task_type": task_type, "queue": queue, **payload}, **options}


def submit(http, body, **options):
    response = http.post("/workflows", json=body, **options)
    assert response.status_code == 201, response.text
    return response.json()["task_id"]


def finished(http, task_id):
    return http.get(f"/tasks/{task_id}?wait=60").json()

def test_each_process_opens_its_resources_once_and_closes_them_at_shutdown(project):
    project.write("""
        def note(event):
            with open("events", "a") as file:
                print(os.getpid(), event, file=file)

        @app.resource
        async def http():
            note("open http")
            yield os.getpid()
            note("close http")

        @app.resource
        def db():
            note("open db")
            yield os.getpid()
            note("close db")

        @app.task
        def in_thread():
            return db.get()

        @app.task
        async def on_loop():
            return http.get()

        @app.task(kind="process")
        async def in_child():
            assert http.get() == db.get() == os.getpid()
            return os.getpid()
    """)
    worker = project.start("--concurrency", "1")
    pids = {project.result(project.send(name)) for name in 2 * ("in_thread", "on_loop", "in_child")}
    assert worker.stop() == 0
    events = [line.split(" ", 1) for line in (project.directory / "events").read_text().splitlines()]
    assert len(pids) == 2
    for pid in pids:
        own = [event for owner, event in events if owner == str(pid)]
        assert own == ["open http", "open db", "close db", "close http"]

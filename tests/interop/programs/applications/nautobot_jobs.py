"""A job that prints and logs. Nautobot imports it from JOBS_ROOT."""

import sys

from nautobot.apps.jobs import Job, StringVar, register_jobs


class Greet(Job):
    name = "Greet"
    site = StringVar()

    def run(self, site):
        self.logger.info("logged %s", site)
        print(f"printed {site}")
        print("printed to stderr", file=sys.stderr)
        self.logger.success("done")
        return {"site": site}


register_jobs(Greet)

"""Maps job ids to sessions and fencing tokens, because StackDuck clients send only the id."""

from typing import NamedTuple

from tq.broker.stackduck.grpc.claim_session import ClaimSession


class JobLease(NamedTuple):
    """A lease, with the job's retry settings at the time of dispatch."""

    session: ClaimSession
    token: int
    retry_count: int
    max_retries: int
    delay_s: int


class LeaseTable:
    """The leases of all jobs that this broker has sent to StackDuck clients."""

    def __init__(self) -> None:
        self._by_id: dict[bytes, JobLease] = {}

    def add(self, job_id: bytes, lease: JobLease, worker_id: str) -> None:
        """Record the lease of a job sent to this worker, replacing any earlier one for the job."""
        before = self._by_id.get(job_id)
        if before is not None:
            before.session.on_lease_ended(job_id)
        self._by_id[job_id] = lease
        lease.session.preparing.pop(job_id, None)
        lease.session.tokens[job_id] = lease.token
        lease.session.on_sent(job_id, worker_id)

    def find(self, job_id: bytes) -> JobLease | None:
        return self._by_id.get(job_id)

    def drop(self, job_id: bytes, token: int) -> None:
        """Remove the job's lease if it has this token."""
        lease = self._by_id.get(job_id)
        if lease is not None and lease.token == token:
            del self._by_id[job_id]
            lease.session.on_lease_ended(job_id)

    def forget(self, job_id: bytes) -> None:
        """Remove the job's lease, whatever its token."""
        lease = self._by_id.pop(job_id, None)
        if lease is not None:
            lease.session.on_lease_ended(job_id)

    def __len__(self) -> int:
        return len(self._by_id)

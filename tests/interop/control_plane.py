"""A Kubernetes control plane on loopback: etcd, the API server and the controller manager.

There is no scheduler or kubelet, so no container runs. Tests report the status of pods, as a kubelet would.
"""

import json
import secrets
import ssl
from contextlib import ExitStack, contextmanager

import httpx
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lab.builds import run
from lab.kubernetes import programs
from lab.ports import LOOPBACK, ReservedPort
from lab.processes import Process
from tests.support.waiting import wait_until

CONTROLLERS = ("statefulset", "deployment", "replicaset", "disruption", "serviceaccount")
POLL_S = 0.1


class ControlPlane:
    """Every client uses the kubeconfig that this class writes, never the user's own."""

    def __init__(self, directory, stack):
        self._directory, self._stack, self._programs = directory, stack, programs.kubernetes()
        self._kubeconfig = directory / "kubeconfig"
        self._servers = []
        self._start_api_server(self._start_etcd())
        self._start(
            "kube-controller-manager",
            f"--kubeconfig={self._kubeconfig}",
            f"--controllers={','.join(CONTROLLERS)}",
            "--use-service-account-credentials",
            "--leader-elect=false",
            "--secure-port=0",
        )

    def kubectl(self, *arguments):
        own = (f"--kubeconfig={self._kubeconfig}", f"--cache-dir={self._directory / 'cache'}")
        return run(self._programs / "kubectl", *own, *arguments, env={"KUBERC": "off", "NO_PROXY": LOOPBACK})

    def wait_until(self, condition, what):
        def checked():
            for server in self._servers:
                assert server.is_running, server.log_tail()
            return condition()

        return wait_until(checked, what=lambda: f"{what}\n{self._servers[-1].log_tail()}", every=POLL_S)

    def _start(self, name, *flags):
        log_path = self._directory / f"{name}.log"
        server = Process([str(self._programs / name), *flags], log_path=log_path, directory=self._directory)
        self._stack.callback(server.kill)
        self._servers.append(server)

    def _start_etcd(self):
        """Return its URL. It cannot bind a reserved port, so it uses sockets in the directory."""
        clients, peers = "unix://etcd:1", "unix://etcd:2"
        self._start(
            "etcd",
            *(f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"),
            *(f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"),
            f"--initial-cluster=default={peers}",
            "--enable-grpc-gateway=false",
        )
        return clients

    def _start_api_server(self, etcd_url):
        port, token = self._stack.enter_context(ReservedPort()), secrets.token_hex()
        (self._directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        (self._directory / "accounts.key").write_bytes(_private_key())
        self._start(
            "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            *(f"--bind-address={LOOPBACK}", f"--advertise-address={LOOPBACK}"),
            *(f"--secure-port={port.number}", "--permit-address-sharing", "--cert-dir=."),
            *("--token-auth-file=tokens.csv", "--authorization-mode=RBAC"),
            *("--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"),
            f"--service-account-issuer=https://{port.address}",
            *("--service-cluster-ip-range=10.0.0.0/24", "--endpoint-reconciler-type=none"),
        )
        url, certificate = f"https://{port.address}", self._directory / "apiserver.crt"
        self.wait_until((self._directory / "apiserver.key").exists, "the certificate")
        self.http = self._stack.enter_context(
            httpx.Client(
                base_url=url,
                headers={"authorization": f"Bearer {token}"},
                verify=ssl.create_default_context(cafile=certificate),
                trust_env=False,
                timeout=60,
            )
        )
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "clusters": [
                {"name": "test", "cluster": {"server": url, "certificate-authority": str(certificate)}}
            ],
            "users": [{"name": "admin", "user": {"token": token}}],
        }
        self._kubeconfig.write_text(json.dumps({"apiVersion": "v1", "kind": "Config"} | config))
        self.wait_until(self._is_ready, "the API server")

    def _is_ready(self):
        try:
            return self.http.get("/readyz").is_success
        except httpx.TransportError:
            return False


@contextmanager
def control_plane(directory):
    with ExitStack() as stack:
        yield ControlPlane(directory, stack)


def _private_key():
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )

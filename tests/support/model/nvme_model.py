"""The model test's NVMe namespace, which encrypts and whose Stores are persistent.

- A key has the value of its last acknowledged Store, through any member, or none after its Delete.
"""

from kvlane_tools.nvme_host import NvmeHost, Status
from tests.support.nvmeof.nvme import status_of
from tests.support.offload.pipelines import AES
from tests.support.waiting import wait_until

NVME_CALLS = ("store_nvme", "store_nvme", "store_nvme", "delete_nvme", "read_nvme")
NVME_OPTIONS = (
    "--nvmeof=tcp://127.0.0.1:0",
    "--set=nvmeof.namespaces={values: {hosts: any, persistent: true}}",
    f"--set=tenants.values={{pipeline: {AES}}}",
)
_KEYS = (b"a", b"a\0", b"sixteen bytes...")


class NvmeSteps:
    """The steps of a ``Story`` through NVMe over Fabrics. All members run during them."""

    def store_nvme(self):
        key, value = self._nvme_rng.choice(_KEYS), self._nvme_rng.randbytes(7000)
        self._values[key] = value = value[: self._nvme_rng.choice((0, 100, 7000))]
        with self._nvme_host() as host:
            wait_until(lambda: status_of(host.store, key, value) != Status.INTERNAL_ERROR)
        self._check_nvme([key])

    def delete_nvme(self):
        with self._nvme_host() as host:
            self._values.pop(key := self._nvme_rng.choice(_KEYS), None)
            wait_until(lambda: status_of(host.delete, key) == 0)

    def read_nvme(self):
        self._check_nvme([self._nvme_rng.choice(_KEYS)])

    def _nvme_host(self):
        return NvmeHost(self._nvme_rng.choice(self._members).agent.nvmeof[0], buffer_bytes=8192)

    def _check_nvme(self, keys=_KEYS):
        def read(key):
            found = []
            status_of(lambda: found.append(host.retrieve(key, 8192)[0]))
            assert found in ([], [self._values.get(key)]), f"{key} has an old NVMe value"
            return found or key not in self._values  # another member's block may come too late

        with self._nvme_host() as host:
            for key in keys:
                wait_until(lambda key=key: read(key))

"""The directories of a log with parity, while one thread looks at them and another rebuilds."""

import errno
import threading

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.parity.stripe_set import StripeSet
from dpu_agent.segments.volume import MANIFEST_FILE, DirectoryVolume


def test_a_look_during_the_end_of_a_rebuild_loses_no_directory(tmp_path, monkeypatch):
    paths = tuple(tmp_path / name for name in "abcd")
    for path in paths:
        path.mkdir()
    stripes = StripeSet(SegmentLogConfig(paths, 1 << 30, parity=2), DirectoryVolume)
    stripes.log_id = "0" * 32
    stripes.record(anew=True)
    (paths[1] / MANIFEST_FILE).unlink()
    stripes.lose({1: OSError(errno.EIO, "broken")})
    stripes.release(1)
    stripes.begin_filling(1)
    looker, has_looked = threading.Thread(target=stripes.look), threading.Event()
    absence, write = stripes._absence, stripes.volumes[1].write_manifest

    def telling_absence(position):
        if error := absence(position):
            has_looked.set()
        return error

    def late_write(manifest):
        if not has_looked.is_set():
            looker.start()
            assert has_looked.wait(60)
        write(manifest)

    monkeypatch.setattr(stripes, "_absence", telling_absence)
    monkeypatch.setattr(stripes.volumes[1], "write_manifest", late_write)
    stripes.end_filling([1])
    looker.join()
    assert (stripes.lost, stripes.gone) == ({}, {})
    stripes.close()

"""The socket behind a gRPC port survives the cleaning of the temporary folder."""

import fcntl
import os
from pathlib import Path

import pytest

from luxrelay.base.limits.acceptor import GrpcAcceptor
from luxrelay.base.limits.connection_table import ConnectionTableConfig
from luxrelay.base.limits.socket_folder import REFRESH_S, SocketFolder


def test_the_folder_of_a_port_is_locked_until_it_closes():
    """systemd-tmpfiles tries this lock, and skips the folder if it fails."""
    entrance = GrpcAcceptor(ConnectionTableConfig())
    entrance.listen("127.0.0.1", 0)
    folder = Path(entrance.inner.removeprefix("unix:")).parent
    handle = os.open(folder, os.O_RDONLY)
    try:
        with pytest.raises(BlockingIOError):
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.close(handle)
        entrance.close()
    assert not folder.exists()


def test_its_files_never_grow_old():
    """Other cleaners look at the times alone."""
    folder = SocketFolder()
    folder.create()
    folder.refresh(0.0)
    paths = [folder.path / "grpc", folder.path]
    paths[0].touch()
    for path in paths:
        os.utime(path, (0, 0))
    folder.refresh(REFRESH_S)
    times = [path.stat().st_mtime for path in paths]
    folder.remove()
    assert all(times)

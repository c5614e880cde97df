"""`install_into_trustgraph` with releases that it does not support."""

import sys
import types

import pytest

from ringlog.pubsub import install_into_trustgraph


@pytest.mark.parametrize("version", ["1.7.9", "3.0.0", "unknown"])
def test_unknown_version_is_refused_by_name(monkeypatch, version):
    module = types.SimpleNamespace(__version__=version)
    monkeypatch.setitem(sys.modules, "trustgraph.base_version", module)
    with pytest.raises(ImportError, match=rf"trustgraph-base {version}\. It supports 1\.8 to 2\.x"):
        install_into_trustgraph()

"""Like ``test_safeguards.py``, for the safeguards whose cases need real files or sockets: the operator's commands,
limited file systems, and an embedded server.
"""

import errno
import inspect
import shutil
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from tests.admin import test_http as http
from tests.admin.test_http import connect  # noqa: F401 - a fixture
from tests.embedding import test_server_ensemble as embedding
from tests.kit.patches import check_patch, interpreted_only
from tests.protocol.recovery import (
    test_commands as commands,
    test_file_systems as file_systems,
    test_interruptions as crashes,
)
from tests.protocol.recovery.removals import Safeguard, async_stub, both, edit, stub
from tests.protocol.recovery.test_interruptions import source  # noqa: F401 - a fixture
from tests.tools.monitor import test_refusals as refusals, test_status as status
from trioquorum.admin import http as admin_http
from trioquorum.config.zookeeper import rewriting
from trioquorum.embedding import server as embedded
from trioquorum.metrics.refusals import ActiveRefusals
from trioquorum.offline import logs
from trioquorum.peer import run as peer_run
from trioquorum.storage import async_log_file, disk, set_aside, verdict
from trioquorum.storage.advice import Diagnosis
from trioquorum.storage.system import System
from trioquorum.tools.backup import archive, create, directory, importing, restoring
from trioquorum.tools.monitor.status import _has_quorum
from trioquorum.zab import restores

pytestmark = interpreted_only


def case(test, **parameters):
    """Return a case that calls ``test`` with these parameters, and with fixtures for its others."""

    def call(request):
        names = inspect.signature(test).parameters.keys() - parameters.keys()
        bound = partial(test, **parameters, **{name: request.getfixturevalue(name) for name in names})
        return trio.run(bound) if inspect.iscoroutinefunction(test) else bound()

    return call


def lacking(module, name, replacement, feature):
    test = file_systems.test_missing_feature_is_reported_and_the_disk_works
    return case(test, module=module, name=name, replacement=replacement, feature=feature)


def write_in_place(patch):
    def created(folder):
        folder.mkdir(parents=True, exist_ok=True)
        return nullcontext(folder)

    patch.setattr(archive, "atomic_directory", created)


def require_an_empty_directory(patch):
    edit(archive.require_empty, '"lost+found", ', "")(patch)
    patch.setattr(restoring, "require_no_data", lambda folder, targets=(): archive.require_empty(folder))


def stop_without_a_handover(patch):
    patch.setattr(embedded, "serve_with_handover", embedded.serve_peer)


def keep_the_dynamic_file(patch):
    patch.setattr(rewriting, "write_membership", lambda *_: None)


empty_servers_first = partial(case, commands.test_data_is_kept_from_empty_servers_that_started_before_its_last_write)
small_volume = case(file_systems.test_server_on_a_small_volume_without_locks_warns_and_writes)

SAFEGUARDS = {
    # import
    "an import has a cluster id": Safeguard(
        stub(importing, "_write_provenance"), empty_servers_first(command="import"), "the data was discarded"
    ),
    "an import keeps a loss": Safeguard(
        stub(importing, "encode_complete", b"{}"),
        case(commands.test_import_of_an_incomplete_replica_is_incomplete),
        "the loss was dropped",
    ),
    "an import is atomic": Safeguard(
        write_in_place, case(crashes.test_import_interrupted_at_each_step_can_be_repeated), "state_of(image"
    ),
    # restore
    "a restore has a cluster id": Safeguard(
        edit(restoring.restore, "cluster_id, rolled_back", "0, rolled_back"),
        empty_servers_first(command="restore"),
        "cluster id mismatch",
    ),
    "a restore is atomic": Safeguard(
        write_in_place, case(crashes.test_restore_interrupted_at_each_step_can_be_repeated), "state_of(image"
    ),
    "a restore can be repeated": Safeguard(
        stub(restoring, "_has_origin", False),
        case(crashes.test_restore_interrupted_at_each_step_can_be_repeated),
        "is not empty",
    ),
    "a restore accepts lost+found": Safeguard(
        require_an_empty_directory, case(commands.test_restore_accepts_the_root_of_a_volume), "contains lost+found"
    ),
    "a restore allows for the backup's age": Safeguard(
        stub(restores, "clock_epoch", 0),
        case(commands.test_restore_allows_for_the_elections_since_the_backup),
        "accepted > day_s",
    ),
    "old logs do not undo a restore": Safeguard(
        stub(verdict, "has_logs_from_before_restore", False),
        case(crashes.test_restore_is_not_undone_by_logs_left_in_the_log_directory),
        "DID NOT RAISE",
    ),
    # backup, recover, log truncate and purge
    "a backup of recovered data keeps the cluster id": Safeguard(
        edit(create.back_up_directory, "restored=loaded.origin.rolled_back", "restored=False"),
        case(commands.test_backup_of_recovered_data_restores_a_peer_of_the_same_ensemble),
        "origin.cluster_id ==",
    ),
    "a backup refuses a torn snapshot": Safeguard(
        both(edit(directory._load, "if not salvage:", "if False:"), stub(create, "unexpected_loss")),
        case(commands.test_backup_refuses_a_torn_snapshot),
        "DID NOT RAISE",
    ),
    "recover avoids a torn snapshot": Safeguard(
        edit(directory._load, "if older is not None and", "if False and"),
        case(commands.test_recover_replaces_a_torn_snapshot_with_an_older_one),
        "half of a multi",
    ),
    "recover distrusts an incomplete replica": Safeguard(
        edit(restoring.plan_recovery, "each.standing.epoch", "each.current_epoch"),
        case(commands.test_recover_ignores_the_epoch_of_an_incomplete_replica),
        "== complete",
    ),
    "an interrupted recover is finished": Safeguard(
        edit(set_aside.finish_set_aside, "elif recovered.is_dir() or", "elif"),
        case(crashes.test_recovery_interrupted_at_each_step_never_leaves_an_empty_directory),
        "== before",
    ),
    "a truncated log is incomplete": Safeguard(
        stub(logs, "encode_complete", b"{}"),
        case(commands.test_truncated_directory_of_zookeeper_is_incomplete),
        "the truncation was not recorded",
    ),
    "purge frees a nearly full disk": Safeguard(
        async_stub(logs, "compact"),
        case(commands.test_purge_keeps_one_snapshot_on_a_nearly_full_disk, free_bytes=1000, kept=1),
        "== kept",
    ),
    # File systems
    "directory fsync is optional": Safeguard(
        edit(disk.sync_directory, "error.errno not in _UNSUPPORTED_ERRNOS", "True"),
        lacking(disk, "flush_path", file_systems.fail_with(errno.EINVAL), "directory fsync"),
        "Invalid argument",
    ),
    "a failed directory fsync is fatal": Safeguard(
        edit(disk.sync_directory, "error.errno not in _UNSUPPORTED_ERRNOS", "False"),
        case(file_systems.test_failed_directory_fsync_is_still_fatal),
        "DID NOT RAISE",
    ),
    "file locks are optional": Safeguard(
        edit(disk._lock, "error.errno in _UNSUPPORTED_ERRNOS", "False"),
        lacking(disk, "lock_file", file_systems.fail_with(errno.ENOLCK), "file locks"),
        "cannot be locked",
    ),
    "a size of zero is unknown": Safeguard(
        edit(System.free_bytes, "if usage.total", "if True"),
        lacking(shutil, "disk_usage", lambda _: SimpleNamespace(total=0, free=0), "a reported size"),
        "== [feature]",
    ),
    "a reported size is optional": Safeguard(
        edit(System.free_bytes, "error.errno != errno.ENOSYS", "True"),
        lacking(shutil, "disk_usage", file_systems.fail_with(errno.ENOSYS), "a reported size"),
        "OSError",
    ),
    "a limited file system is reported": Safeguard(stub(peer_run, "_report_limitations"), small_volume, "file locks"),
    "the reserve fits the volume": Safeguard(
        lambda patch: patch.setattr(peer_run, "disk_reserve", lambda config: config.disk_reserve_bytes),
        small_volume,
        "SYSTEMERROR",
    ),
    # Messages
    "a denied access names the owner": Safeguard(
        stub(async_log_file, "access_hint", ""),
        case(file_systems.test_file_of_another_user_is_named_with_the_fix),
        "belongs to user",
    ),
    "a log of ZooKeeper 3.4 names its setting": Safeguard(
        stub(verdict, "_diagnose_missing_snapshot", Diagnosis("there is a log but no snapshot")),
        case(commands.test_log_of_zookeeper_3_4_is_refused_with_the_setting_that_loads_it),
        "did not match",
    ),
    "a refusal stays visible": Safeguard(
        stub(ActiveRefusals, "_begin"),
        case(refusals.test_client_refusal_expires_and_keeps_its_first_reason_for_the_alert),
        "first",
    ),
    "status finds an unlisted leader": Safeguard(
        edit(_has_quorum, "if ids >= ensemble.voters", "if False"),
        case(
            status.test_quorum_is_computed_over_all_members,
            answers=3 * [status.serving("follower", status.NEWER)],
            quorum=True,
        ),
        "== quorum",
    ),
    # An embedded server
    "an embedded leader hands over": Safeguard(
        stop_without_a_handover, case(embedding.test_cancelled_leader_hands_over_without_an_election), "== [[], []]"
    ),
    "an embedded server rewrites its dynamic file": Safeguard(
        keep_the_dynamic_file,
        case(embedding.test_reconfiguration_rewrites_the_dynamic_file_or_warns),
        "spec.id for spec",
    ),
}


@pytest.mark.parametrize("name", SAFEGUARDS)
def test_patch_still_applies(name):
    check_patch(SAFEGUARDS[name].remove)


@pytest.mark.nightly
@pytest.mark.realtime
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_case_fails_without_its_safeguard(name, monkeypatch, request):
    SAFEGUARDS[name].check(monkeypatch, request)


@pytest.mark.long
@pytest.mark.realtime
async def test_upload_fails_without_support_for_chunks(connect, monkeypatch):  # noqa: F811
    edit(admin_http._parse, ' and "content-length" in headers', "")(monkeypatch)
    with pytest.raises(AssertionError, match="400"):
        await http.test_body_is_read_in_every_framing(connect, "/long", 1, 1000)

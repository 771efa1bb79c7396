"""Tests of the calls that operate a store."""

import datetime
import logging
import os
import pathlib
import time

from support import Case, lone_node

import strandline


class Backups(Case):
    def restored(self, target: str, at: object) -> list[bytes]:
        path = self.directory()
        strandline.restore(target, path, at=at)
        return list(self.open(path))

    def test_a_store_is_restored_to_a_backup_a_position_or_a_time(self) -> None:
        db, target = self.open(), self.directory()
        with db.archiver(target) as archiver:
            db[b"1"] = b""
            backup = archiver.backup()
            db[b"2"] = b""
            position = db.position()
            db[b"3"] = b""
            archiver.archive_log()

            # Backups count in milliseconds.
            time.sleep(0.01)
            moment = datetime.datetime.now(datetime.timezone(datetime.timedelta(hours=-7)))
            time.sleep(0.01)
            db[b"4"] = b""
            archiver.archive_log()
        self.assertRaises(strandline.ClosedError, archiver.backup)

        for count, at in enumerate([backup, position, moment, None], 1):
            self.assertEqual(self.restored(target, at), [b"1", b"2", b"3", b"4"][:count])
        [listed] = strandline.Backups(target).list()
        self.assertEqual((listed.name, listed.archived_position), (backup.name, db.position()))
        self.assertRaises(TypeError, self.restored, target, time.time())
        self.assertRaises(ValueError, self.restored, target, "yesterday")

    def test_a_backup_of_a_restored_store_has_the_position_of_that_store(self) -> None:
        db, first, second, path = self.open(), self.directory(), self.directory(), self.directory()
        db[b"1"] = b""
        db.backup(first)
        strandline.restore(first, path)

        restored = self.open(path)
        backup = restored.backup(second)
        [listed] = strandline.Backups(second).list()
        self.assertEqual({backup.position, listed.position, listed.archived_position}, {restored.position()})
        self.assertEqual(self.restored(second, backup.position), [b"1"])

    def test_an_archiver_continues_after_a_restart(self) -> None:
        path, target = self.directory(), self.directory()
        with strandline.open(path, retain_commits=100) as db, db.archiver(target) as archiver:
            self.assertRaises(strandline.BackupGapError, archiver.archive_log)
            archiver.backup()
            db[b"1"] = b""
            archiver.archive_log()
        with strandline.open(path, retain_commits=100) as db, db.archiver(target) as archiver:
            db[b"2"] = b""
            archiver.archive_log()
        self.assertEqual([self.restored(target, None), len(strandline.Backups(target).list())], [[b"1", b"2"], 1])

    def test_backups_are_listed_verified_and_pruned(self) -> None:
        db, target = self.open(), self.directory()
        backups = strandline.Backups(target)
        self.assertEqual(backups.list(), [])
        names = []
        for key in (b"1", b"2", b"3"):
            db[key] = b""
            names.append(db.backup(target).name)
        self.assertEqual([[backup.name for backup in backups.list()], len(backups.stores())], [names, 1])

        self.assertEqual(backups.prune(1, dry_run=True).expired, names[:2])
        self.assertEqual([backups.verify().backups, backups.prune(1).kept, backups.verify().problems], [3, 1, []])
        self.assertRaises(ValueError, backups.prune, 0)
        self.assertRaises(ValueError, strandline.Backups, "ftp://host/backups")

        for file in pathlib.Path(target).rglob(f"*{names[2]}*"):
            file.write_bytes(b"broken")
        self.assertTrue(backups.verify().problems)

    def test_a_schedule_archives_every_write_by_the_time_of_closing(self) -> None:
        for node in (None, lone_node()):
            target, key, path = self.directory(), b"k" * 32, self.directory()
            db = self.open(replicated=node, backups=strandline.BackupSchedule(target, key=key))
            self.wait_until(lambda db=db: db.statistics()["last_backup"])
            db[b"key"] = b"value"
            db.close()

            strandline.restore(target, path, key=key, replicated=node is not None)
            self.assertEqual(dict(self.open(path, replicated=node and lone_node())), {b"key": b"value"})
        self.assertRaises(ValueError, self.open, backups=strandline.BackupSchedule(target, keep=0))
        self.assertRaises(TypeError, self.open, backups=target)


class Cluster(Case):
    def test_a_cluster_with_a_witness_is_operated(self) -> None:
        first, second, witness = self.cluster(witnesses=1)
        first[b"key"] = b"value"
        ids = [db.status().node for db in (first, second, witness)]
        self.wait_until(lambda: first.status().voters == sorted(ids))
        self.assertEqual(set(first.status().addresses), set(ids))
        self.assertRaises(ValueError, first.set_preferred_leader, ids[2])

        def hand_over() -> bool:
            try:
                first.transfer_leadership(ids[1])
            except (strandline.UnavailableError, strandline.UnknownOutcomeError):
                pass
            return second.leader() == ids[1]

        self.wait_until(hand_over)
        self.assertEqual(first.raise_cluster_version(), first.status().cluster_version)
        first.reset_time()
        self.assertRaises(ValueError, first.set_mode, route="ring")
        self.assertEqual(dict(second.snapshot(max_age=0)), {b"key": b"value"})

        witness.close()
        self.wait_until(lambda: second.status().down == [ids[2]])
        self.wait_until(lambda: ("node-down", ids[2]) in [(one.kind, one.node) for one in second.health().problems])

    def test_a_node_hosts_several_stores(self) -> None:
        db = self.open(replicated=lone_node())
        orders = db.store("orders")
        orders[b"17"] = b"paid"
        db.set_mode(route="chain")
        self.assertEqual([len(db), len(orders)], [0, 1])
        self.assertNotEqual(orders.status().id, db.status().id)
        orders.close()
        db[b"key"] = b""

        other = db.store("other")
        db.close()
        self.assertRaises(strandline.ClosedError, len, other)

    def test_a_local_store_refuses_the_calls_of_a_cluster(self) -> None:
        db = self.open()
        for call in (db.status, db.raise_cluster_version, db.plan_recovery, lambda: db.store("orders")):
            self.assertRaisesRegex(ValueError, "not replicated", call)


class Monitoring(Case):
    def test_the_log_of_the_store_reaches_logging(self) -> None:
        with self.assertLogs("strandline", logging.INFO) as logs:
            self.open(replicated=lone_node())[b"secret key"] = b"secret value"
            self.wait_until(lambda: logs.records)
        self.assertTrue(all(record.name.startswith("strandline") for record in logs.records))
        self.assertNotIn("secret key", "".join(logs.output))

    def test_health_and_metrics_follow_the_store(self) -> None:
        db = strandline.temporary()
        db[b"key"] = b"value"
        self.assertEqual([db.health().is_ok, str(db.health()), db.statistics()["commits"]], [True, "all is well", 1])
        self.assertIn('strandline_commits_total{store="orders"} 1\n', strandline.metrics({"orders": db}))

        db.close()
        self.assertFalse(db.health())
        self.assertRegex(str(db.health()), "^critical stopped: ")

    def test_salvage_copies_all_keys_outside_of_the_lost_ranges(self) -> None:
        path, rescued = self.directory(), self.directory()
        pairs = {key: os.urandom(100) for key in range(5000)}
        with strandline.open(path) as db:
            db.keyspace("samples", keys=int).update(pairs)
            db.erase_deleted()
        damaged = max(pathlib.Path(path).rglob("*.table"), key=os.path.getsize)
        with damaged.open("r+b") as table:
            table.seek(100_000)
            table.write(b"broken")

        salvaged = strandline.salvage(path, rescued)
        samples = self.open(rescued).keyspace("samples", keys=int)
        missing = [samples.encode_key(key) for key, value in pairs.items() if samples.get(key) != value]
        self.assertEqual([os.path.basename(file) for file in salvaged.damaged_files], [damaged.name])
        self.assertEqual(salvaged.keys + len(missing), len(pairs))
        self.assertTrue(0 < len(missing) < 500)
        self.assertTrue(all(any(lost.start <= key < lost.end for lost in salvaged.lost) for key in missing))

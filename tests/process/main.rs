//! Tests real server processes: the executable that users run, on loopback and a real disk.
//!
//! Each test starts its own cluster. No test sleeps for a fixed time to get a result: it polls a
//! condition, and at the deadline it fails with the condition and the servers' logs. By default
//! clusters run one at a time, because some tests measure how long a failover takes.
//! `tests/suites.mk` lists those tests, and runs the others concurrently.
//!
//! `make process` and CI run these tests. `tests/smoke` has the few that `make test` runs, and
//! `tests/long` those that take too long for CI.
//!
//! | module           | what it tests                                                         |
//! |------------------|-----------------------------------------------------------------------|
//! | `config_files`   | config files of the Go implementation form one cluster, never two     |
//! | `check`          | `mokv check` detects a member that does not serve                     |
//! | `endpoints`      | clients stay with the cluster of their endpoints; `mokv status`       |
//! | `typed_input`    | flags, variables and files as people write them                       |
//! | `etcd_flags`     | a member and a static cluster start with etcd's flags                 |
//! | `etcd_settings`  | etcd's limits, JWT, compaction and monitoring                         |
//! | `etcd_tools`     | etcd's tools add, promote, update and remove members                  |
//! | `recovery`       | restores on every member, forced recoveries, backups in etcd's format |
//! | `networks`       | odd names, late DNS, IPv6, Unix sockets, self-signed certificates     |
//! | `own_name`       | a server listens at each address of its name, also when they change   |
//! | `settings`       | each setting has its effect                                           |
//! | `coordination`   | `mokv watch`, `lease`, `lock` and `elect`, also while members fail    |
//! | `everyday`       | `mokv incr`, `edit` and `ttl`, and the hints after common user errors |
//! | `user_errors`    | a mistyped command destroys no key; a failure exits with an error     |
//! | `files`          | `mokv push` and `pull` deliver whole states; imports keep leases      |
//! | `client_crate`   | the calls and the examples of the client crate                        |
//! | `counters`       | adds, receipts and keys with a TTL, in the client and the commands    |
//! | `namespaces`     | commands as PID 1, and with a process group outside their namespace   |
//! | `credentials`    | commands and the client crate log in, and renew their tokens          |
//! | `cached_gets`    | watch progress lets Kubernetes read consistently from its cache       |
//! | `crash`          | a member starts and catches up after `kill -9`                        |
//! | `chaos`          | a cluster under faults stays linearizable                             |
//! | `failover`       | no call fails for a lost leader, a pause or a busy machine            |
//! | `pause`          | a leader that was paused serves no stale read                         |
//! | `membership`     | members join and leave under load                                     |
//! | `backup`         | a backup under load holds one revision; corrupt ones are rejected     |
//! | `backup_files`   | no save or export destroys a file with more data; `--keep`            |
//! | `import_formats` | `mokv import` reads etcdctl and Consul, and its advice works          |
//! | `undo`           | writes are undone from the history, a backup or an archive            |
//! | `key_ttls`       | keys keep their TTL in backups, archives and exports, and in an undo  |
//! | `bulk`           | batches in flight keep a key's order; undo and push in full quotas    |
//! | `mirror`         | `mokv mirror` survives faults, and keeps other clients' writes        |
//! | `archive`        | any point in an archive is restored, also after faults and corruption |
//! | `import`         | a restored etcd snapshot responds like etcd; bad ones are rejected    |
//! | `releases`       | the data and the interfaces of each release keep working              |
//! | `healing`        | corrupt files and memory heal, but never without a majority           |
//! | `salvage`        | the intact keys of a corrupt last copy are saved                      |
//! | `disk_space`     | small writes take little space; full disks reject only puts           |
//! | `zeroing`        | a bulk load does not outrun the preparation of the next segment       |
//! | `serving`        | a member that cannot serve fails its probes and rejects calls         |
//! | `stale`          | `/kv/` serves stale reads without a majority, also with a password    |
//! | `counters_http`  | adds and expiring keys on `/kv/`, with one executor and with several  |
//! | `memory`         | deletes return memory; a replay stays within the limit                |
//! | `shutdown`       | SIGTERM transfers leadership and drains                               |
//! | `tls`            | a cluster changes to TLS, rotates certificates and rejects outsiders  |
//! | `auth`           | each method needs its permission; users and tokens reach every member |
//! | `users`          | `mokv user`, `role` and `auth`, and the advice after a denied call    |
//! | `quotas`         | one command gives a team its quota, which it cannot exceed            |
//! | `startup_gate`   | gRPC clients wait for a first leader without reconnecting             |
//! | `certificates`   | `mokv tls`; commands follow renewals; members report bad certificates |
//! | `file_modes`     | others cannot read a member's files; read-only ones crash no member   |
//! | `call_logs`      | the log of slow calls, and the audit log                              |
//! | `forged`         | forged peer messages have no effect with TLS                          |
//! | `back_end`       | a server uses io_uring, or falls back to epoll where that is denied   |
//! | `http2`          | flow control suits clients and proxies, and ignoring it gains nothing |
//! | `bad_start`      | a server that cannot start reports the reason                         |
//! | `data_dir`       | no command guesses a data directory, or overlooks a member in `/tmp`  |
//! | `systemd`        | read-only and private directories, call filters and the journal       |
//! | `joins`          | only expected servers get the keys; none bootstraps a second cluster  |
//! | `foreign_data`   | data of the Go implementation and of Bitnami's etcd is detected       |
//! | `bad_input`      | a server survives invalid input on every port                         |
#![allow(clippy::print_stdout, reason = "tests print what they measured")]

mod archive;
mod auth;
mod back_end;
mod backup;
mod backup_files;
mod bad_input;
mod bad_start;
mod bulk;
mod cached_gets;
mod call_logs;
mod certificates;
mod chaos;
mod check;
mod client_crate;
mod clocks;
mod commands;
mod config_files;
mod coordination;
mod copied_dirs;
mod counters;
mod counters_http;
mod crash;
mod credentials;
mod data_dir;
mod dev;
mod disk_space;
mod endpoints;
mod etcd_flags;
mod etcd_settings;
mod etcd_tools;
mod everyday;
mod executors;
mod failover;
mod fairness;
mod file_modes;
mod files;
mod flood;
mod foreign_data;
mod forged;
mod frozen_etcd;
mod healing;
mod history;
mod http2;
mod import;
mod import_formats;
mod joins;
mod key_ttls;
mod logs;
mod lost_majority;
mod machine;
mod membership;
mod memory;
mod migrate;
mod mirror;
mod namespaces;
mod networks;
mod on_etcd;
mod own_name;
mod pause;
mod pipelines;
mod placement;
mod quotas;
mod recovery;
mod releases;
mod salvage;
mod same_flags;
mod serving;
mod settings;
mod shutdown;
mod stale;
mod startup_gate;
mod systemd;
mod tls;
mod typed_input;
mod undo;
mod user_errors;
mod users;
mod zeroing;

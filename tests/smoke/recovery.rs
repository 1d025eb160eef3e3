//! Tests a restore on every member, as it is done with etcd.

use mokv_test_support::backup::restore;
use mokv_test_support::machine::until_logged;
use mokv_test_support::site::EtcdFlagsSite;

#[tokio::test]
async fn a_restore_on_every_member_gives_one_cluster_however_late_they_start() {
    let mut site = EtcdFlagsSite::bootstrap("d", "").await;
    site.put('d', "saved", "yes");
    site.save('d', "etcd.db");
    site.put('d', "saved", "later");
    site.save('d', "other.db");
    for name in "abc".chars() {
        restore(&mut site, name, if name == 'b' { "other.db" } else { "etcd.db" }, "").await;
    }
    site.start('a', "abc", "--initial-cluster-state existing");
    until_logged(&site.servers[&'a'], "waiting for a majority").await;
    site.start('b', "abc", "");
    until_logged(&site.servers[&'a'], "the data of another backup").await;
    restore(&mut site, 'b', "etcd.db", "").await;
    site.start('b', "abc", "");
    site.until_ready("ab").await;
    site.put('b', "before", "c");
    site.start('c', "abc", "");
    site.until_voters("abc").await;
    assert_eq!([site.get('c', "saved", 0), site.get('c', "before", 0)], ["yes", "c"]);
}

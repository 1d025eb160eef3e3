//! Runs the exhaustive and random state searches of Raft and of cluster bootstrap. They are defined
//! in the `mokv` library, because they need its private state. They run from here to get its
//! optimized build.

macro_rules! searches {
    ($module:ident = $path:path: $($(#[$attribute:meta])* $name:ident,)*) => {
        mod $module {
            use $path as library;
            $(
                #[test]
                $(#[$attribute])*
                fn $name() {
                    library::$name();
                }
            )*
        }
    };
}

searches! {
    model = mokv::raft::testing::model::scenarios:
    in_one_term_two_campaign_and_any_one_crashes,
    in_two_terms_two_campaign,
    a_leader_with_a_command_is_followed_by_another_leader,
    commands_overtake_the_disk_of_their_leader,
    a_command_is_applied_ahead_of_a_disk_and_all_may_crash,
    a_change_overtakes_a_disk,
    figure_8_an_entry_of_an_earlier_term_waits_for_one_of_this_term,
    a_follower_is_removed_while_another_campaigns,
    the_leader_is_removed,
    #[ignore = "it takes minutes; `make model` runs it"]
    any_one_crashes_while_a_second_leader_follows_the_first,
    #[ignore = "it takes minutes; `make model` runs it"]
    a_follower_is_removed_while_leaders_change_and_one_crashes,
}

searches! {
    raft = mokv::raft::testing::random:
    random_histories_are_safe_and_recover,
}

searches! {
    founding = mokv::replica::random_bootstraps:
    listed_servers_bootstrap_one_cluster,
    expected_and_spare_servers_bootstrap_one_cluster,
    restored_and_empty_servers_bootstrap_one_cluster_with_one_state,
    three_initial_members_that_lose_their_disks_never_create_two_viable_clusters,
}

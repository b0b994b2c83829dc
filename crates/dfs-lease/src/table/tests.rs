use super::*;

const DIR: InodeId = InodeId(1);
const START: Duration = Duration::ZERO;
const WRITER: ChangeOrigin = ChangeOrigin {
    session: SessionId(0),
    credential: CredentialId([0; 16]),
    holder: None,
};

fn owner(session: u64) -> HolderOwner {
    HolderOwner {
        session: SessionId(session),
        credential: CredentialId([1; 16]),
        is_restricted: true,
    }
}

fn table() -> LeaseTable {
    LeaseTable::new(LeaseLimits::default(), 0, None, START)
}

/// Registers a holder with a term.
fn active_holder(table: &mut LeaseTable, session: u64, now: Duration) -> HolderId {
    let id = table.register(owner(session), None, now);
    assert!(table.begin_term(id, now));
    id
}

fn lease(table: &mut LeaseTable, id: HolderId, dir: InodeId, now: Duration) -> bool {
    table.grant_listing(id, dir, table.stamp(), now)
}

/// Changes a name in `dir`, while the holders `prompt` acknowledge at once. Returns when it is
/// applied.
fn change(
    table: &mut LeaseTable,
    dir: InodeId,
    prompt: &[HolderId],
    mut now: Duration,
) -> Duration {
    let names = [DentryName::new(dir, b"name")];
    let change = table.begin_change(WRITER, &names);
    let mut wait = table.recall(change, &BTreeMap::new(), now);
    for id in prompt {
        let position = table.batch(*id).expect("registered").position;
        table.acknowledge(*id, position);
    }
    while let Some(due) = table.poll_wait(&mut wait, now) {
        now = due;
    }
    table.end_change(change);
    now
}

#[test]
fn silent_holder_delays_changes_once() {
    let mut table = table();
    let id = active_holder(&mut table, 1, START);
    assert!(lease(&mut table, id, DIR, START) && lease(&mut table, id, InodeId(2), START));
    assert_eq!(change(&mut table, InodeId(3), &[], START), START);
    assert_eq!(change(&mut table, DIR, &[], START), LEASE_TERM);
    assert_eq!(change(&mut table, InodeId(2), &[], LEASE_TERM), LEASE_TERM);
    let stats = table.holder_stats(SessionId(1));
    assert_eq!(
        (stats.delay, stats.last_delayed),
        (LEASE_TERM, Some(WRITER.session))
    );
}

#[test]
fn name_is_not_leased_until_its_last_change_has_ended() {
    let mut table = table();
    let id = active_holder(&mut table, 1, START);
    let names = [DentryName::new(DIR, b"name")];
    for change in [(); 2].map(|()| table.begin_change(WRITER, &names)) {
        assert!(!table.grant_name(id, names[0].clone(), table.stamp(), START));
        table.end_change(change);
    }
    assert!(table.grant_name(id, names[0].clone(), table.stamp(), START));
}

#[test]
fn new_leader_waits_until_the_terms_of_inherited_sessions_have_ended() {
    let sessions = [WRITER.session, SessionId(1), SessionId(2)];
    let mut table = LeaseTable::new(LeaseLimits::default(), 0, sessions, START);
    table.register(owner(1), None, LEASE_TERM / 4);
    assert_eq!(change(&mut table.clone(), DIR, &[], START), LEASE_TERM);
    table.close_session(SessionId(2));
    assert_eq!(change(&mut table, DIR, &[], START), LEASE_TERM / 4);
}

#[test]
fn directory_of_many_readers_gets_no_leases_while_it_changes() {
    let mut table = table();
    let readers: Vec<_> = (1..=1000)
        .map(|session| active_holder(&mut table, session, START))
        .collect();
    assert!(readers.iter().all(|id| lease(&mut table, *id, DIR, START)));
    change(&mut table, DIR, &readers, START);
    let recalls = table.stats(START).recalls;

    let mut now = LEASE_TERM;
    for _ in 0..10 {
        table.tick(|_| true, now);
        for id in &readers {
            assert!(table.begin_term(*id, now) && !lease(&mut table, *id, DIR, now));
        }
        assert_eq!(change(&mut table, DIR, &[], now), now);
        now += LEASE_TERM;
    }
    assert_eq!(table.stats(now).recalls, recalls);
    assert!(lease(&mut table, readers[0], DIR, now + 5 * LEASE_TERM));
}

#[test]
fn readers_that_have_left_do_not_make_a_directory_contended() {
    for do_readers_return in [false, true] {
        let mut table = table();
        let readers = [1, 2, 3].map(|session| active_holder(&mut table, session, START));
        assert!(readers.iter().all(|id| lease(&mut table, *id, DIR, START)));
        for _ in 0..20 {
            change(&mut table, DIR, &readers, START);
            for id in readers {
                acknowledge_all(&mut table, id);
                table.release(id, DIR);
                if do_readers_return {
                    lease(&mut table, id, DIR, START);
                }
            }
        }
        assert_eq!(table.is_contended(DIR, START), do_readers_return);
    }
}

#[test]
fn unused_lease_stops_delaying_writers() {
    let mut table = table();
    let id = active_holder(&mut table, 1, START);
    assert!(lease(&mut table, id, DIR, START));
    for _ in 0..100 {
        assert_eq!(change(&mut table, DIR, &[id], START), START);
    }
    table.begin_term(id, LEASE_TERM);
    assert_eq!(change(&mut table, DIR, &[], LEASE_TERM), LEASE_TERM);
    assert_eq!(table.stats(LEASE_TERM).leases, 0);
}

#[test]
fn credential_that_keeps_delaying_others_gets_no_terms_for_a_while() {
    let mut table = table();
    let mut now = START;
    for dir in (1..=3).map(InodeId) {
        let id = active_holder(&mut table, dir.0, now);
        assert!(lease(&mut table, id, dir, now));
        now = change(&mut table, dir, &[], now);
    }
    let id = table.register(owner(9), None, now);
    assert!(!table.begin_term(id, now));
    assert!(table.begin_term(id, now + Duration::from_secs(60)));
}

#[test]
fn credential_that_keeps_its_logs_from_readers_is_suspended() {
    let mut table = table();
    let mut now = START;
    for dir in (1..=3).map(InodeId) {
        let id = active_holder(&mut table, dir.0, now);
        assert!(lease(&mut table, id, dir, now));
        let mode = ExclusiveMode::WriteBehind;
        let granted = table.grant_exclusive(id, (dir, SubvolumeId::NONE), mode, now);
        assert_eq!(granted, Some(mode));
        let mut wait = table.recall_for_read(&[dir], None, WRITER.credential, now);
        while let Some(due) = table.poll_exclusive(&mut wait, now) {
            now = due;
        }
    }
    let id = table.register(owner(9), None, now);
    assert!(!table.begin_term(id, now));
}

const SMALL_LIMITS: LeaseLimits = LeaseLimits {
    total: 256,
    per_credential: 64,
    per_holder: 32,
};

/// Asks for leases on `count` directories, and returns how many were granted.
fn lease_many(table: &mut LeaseTable, id: HolderId, count: u64, now: Duration) -> usize {
    let dirs = (1..=count).map(InodeId);
    dirs.filter(|dir| lease(table, id, *dir, now)).count()
}

#[test]
fn leases_are_bounded_per_holder_and_credential() {
    let mut table = LeaseTable::new(SMALL_LIMITS, 0, None, START);
    let holders = [1, 2, 3].map(|session| active_holder(&mut table, session, START));
    let granted = holders.map(|id| lease_many(&mut table, id, 50, START));
    assert_eq!(granted, [32, 32, 0]);
}

/// Lets `early` take all the leases that they can get. They stay active, acknowledge nothing, and
/// keep asking. Returns how many of the 8 leases that `late` asks for one term later are granted.
fn leases_of_late_holder(early: impl Iterator<Item = HolderOwner>, late: HolderOwner) -> usize {
    // Below three quarters of `per_holder`, so that no holder ends its own leases.
    const WANTED: u64 = 16;
    let mut table = LeaseTable::new(SMALL_LIMITS, 0, None, START);
    let early: Vec<_> = early
        .map(|owner| table.register(owner, None, START))
        .collect();
    for id in &early {
        assert!(table.begin_term(*id, START));
        assert_eq!(lease_many(&mut table, *id, WANTED, START), 16);
    }
    let late = table.register(late, None, START);
    assert_eq!(lease_many(&mut table, late, 8, START), 0);

    let mut now = START;
    for _ in 0..4 {
        now += LEASE_TERM / 4;
        table.tick(|_| true, now);
        for id in &early {
            assert!(table.begin_term(*id, now));
            lease_many(&mut table, *id, WANTED, now);
        }
    }
    assert!(table.begin_term(late, now));
    lease_many(&mut table, late, 8, now)
}

#[test]
fn credentials_that_fill_the_table_make_room_for_another() {
    let of_credential = |session: u64, credential: u64| HolderOwner {
        credential: CredentialId([credential as u8; 16]),
        ..owner(session)
    };
    let early = (0..16).map(|session| of_credential(session, session / 4));
    assert_eq!(leases_of_late_holder(early, of_credential(99, 99)), 8);
}

#[test]
fn unrestricted_holders_that_fill_the_table_make_room_for_another() {
    let unrestricted = |session: u64| HolderOwner {
        is_restricted: false,
        ..owner(session)
    };
    let early = (0..16).map(unrestricted);
    assert_eq!(leases_of_late_holder(early, unrestricted(99)), 8);
}

#[test]
fn holders_that_fill_the_share_of_their_credential_make_room_for_another() {
    assert_eq!(leases_of_late_holder((0..4).map(owner), owner(99)), 8);
}

/// Lets `owners` take all the leases that they can get. The first `asking` of them are then refused
/// another one twice a minute. Returns the shortage after ten minutes, and checks that it ends.
fn shortage_after_refusals(owners: impl Iterator<Item = HolderOwner>, asking: usize) -> Duration {
    let mut table = LeaseTable::new(SMALL_LIMITS, 0, None, START);
    let holders: Vec<_> = owners
        .map(|owner| table.register(owner, None, START))
        .collect();
    for id in &holders {
        assert!(table.begin_term(*id, START));
        lease_many(&mut table, *id, 16, START);
    }
    table.tick(|_| true, START);
    let mut now = START;
    for _ in 0..20 {
        now += Duration::from_secs(30);
        for id in &holders[..asking] {
            assert!(table.begin_term(*id, now));
            assert!(!lease(&mut table, *id, InodeId(9999), now));
        }
    }
    let later = now + Duration::from_secs(60);
    assert_eq!(table.stats(later).shortage, Duration::ZERO);
    table.stats(now).shortage
}

#[test]
fn shortage_lasts_while_many_clients_are_refused() {
    let unrestricted = |session: u64| HolderOwner {
        is_restricted: false,
        ..owner(session)
    };
    let shortage = |asking| shortage_after_refusals((0..16).map(unrestricted), asking);
    assert_eq!(shortage(16), Duration::from_secs(600));
    assert_eq!(shortage(15), Duration::ZERO);
}

#[test]
fn sessions_of_one_tenant_cause_no_shortage() {
    let shortage = shortage_after_refusals((0..16).map(owner), 16);
    assert_eq!(shortage, Duration::ZERO);
}

#[test]
fn fair_share_limits_only_the_largest_users() {
    assert_eq!(fair_share(vec![], 100), 100);
    assert_eq!(fair_share(vec![30, 10], 100), 90);
    assert_eq!(fair_share(vec![90, 10, 0, 60], 100), 45);
}

#[test]
fn change_that_was_not_announced_is_recalled_before_its_response() {
    let mut table = table();
    let id = active_holder(&mut table, 1, START);
    let file = InodeId(5);
    let stamp = table.stamp();
    assert!(lease(&mut table, id, DIR, START));
    table.applied(None, &Target::Inode(file), Some(DIR), START);
    assert_eq!(table.grant_inode(id, file, Some(DIR), stamp, START), None);

    let mut wait = table.unannounced_wait(None, START);
    assert_eq!(table.poll_wait(&mut wait, START), Some(LEASE_TERM));
    let batch = table.batch(id).expect("registered");
    assert_eq!(batch.recalls, [Recall::Inode(file)]);
    table.acknowledge(id, batch.position);
    assert_eq!(table.poll_wait(&mut wait, START), None);
}

#[test]
fn replaced_holder_is_awaited_by_others_until_its_term_ends() {
    let mut table = table();
    let old = active_holder(&mut table, 1, START);
    assert!(lease(&mut table, old, DIR, START));
    let new = active_holder(&mut table, 1, LEASE_TERM / 2);
    assert_eq!(change(&mut table, DIR, &[new], LEASE_TERM / 2), LEASE_TERM);
}

#[test]
fn change_in_the_name_of_another_holder_grants_it_nothing() {
    let mut table = table();
    let victim = active_holder(&mut table, 1, START);
    let forged = ChangeOrigin {
        holder: Some(victim),
        ..WRITER
    };
    let name = DentryName::new(DIR, b"name");
    table.begin_change(forged, std::slice::from_ref(&name));
    assert!(!table.grant_name(victim, name, table.stamp(), START));
    assert!(!lease(&mut table, victim, DIR, START));
}

#[test]
fn large_change_outwaits_many_holders_instead_of_recalling_each_name() {
    let mut table = table();
    let holders: Vec<_> = (1..=100)
        .map(|session| active_holder(&mut table, session, START))
        .collect();
    assert!(holders.iter().all(|id| lease(&mut table, *id, DIR, START)));
    let names: Vec<_> = (0..4096)
        .map(|number| DentryName::new(DIR, number.to_string().as_bytes()))
        .collect();
    let change = table.begin_change(WRITER, &names);
    let mut wait = table.recall(change, &BTreeMap::new(), START);
    for id in holders {
        let batch = table.batch(id).expect("registered");
        assert_eq!(batch.recalls, [Recall::Directory(DIR)]);
        table.acknowledge(id, batch.position);
    }
    assert_eq!(table.poll_wait(&mut wait, START), Some(LEASE_TERM));
    assert_eq!(table.poll_wait(&mut wait, LEASE_TERM), None);
}

#[test]
#[ignore = "slow"]
fn unacknowledged_recalls_of_a_credential_are_bounded() {
    let mut table = table();
    let holders: Vec<_> = (1..=100)
        .map(|session| active_holder(&mut table, session, START))
        .collect();
    for _ in 0..4096 {
        table.applied_to_all(START);
    }
    table.tick(|_| true, START);
    let kept = holders.iter().filter(|id| table.batch(**id).is_some());
    assert_eq!(kept.count(), QUEUED_PER_CREDENTIAL_MAX / 4096);
}

const FILE: InodeId = InodeId(2);

/// Tries to lease `DIR` for write-behind.
fn write_behind(table: &mut LeaseTable, id: HolderId, now: Duration) -> Option<ExclusiveMode> {
    assert!(lease(table, id, DIR, now));
    table.grant_exclusive(
        id,
        (DIR, SubvolumeId::NONE),
        ExclusiveMode::WriteBehind,
        now,
    )
}

fn read(table: &mut LeaseTable, now: Duration) -> ExclusiveWait {
    table.recall_for_read(&[DIR], None, WRITER.credential, now)
}

fn acknowledge_all(table: &mut LeaseTable, id: HolderId) -> Vec<Recall> {
    let batch = table.batch(id).expect("registered");
    table.acknowledge(id, batch.position);
    batch.recalls
}

#[test]
fn reader_of_a_file_limits_the_mode_until_it_is_idle() {
    let mut table = table();
    let writer = active_holder(&mut table, 1, START);
    let reader = active_holder(&mut table, 2, START);
    let grant = |table: &mut LeaseTable, now| {
        table.grant_inode(reader, FILE, Some(DIR), table.stamp(), now)
    };
    assert_eq!(grant(&mut table, START), Some(LeaseKey::Inode(FILE)));
    assert_eq!(
        write_behind(&mut table, writer, START),
        Some(ExclusiveMode::Names)
    );
    assert!(read(&mut table, START).is_empty());

    assert_eq!(
        write_behind(&mut table, writer, LEASE_TERM),
        Some(ExclusiveMode::WriteBehind)
    );
    assert_eq!(acknowledge_all(&mut table, reader), [Recall::Inode(FILE)]);
    assert_eq!(grant(&mut table, LEASE_TERM), None);
    assert!(!lease(&mut table, reader, DIR, LEASE_TERM));
}

#[test]
fn read_waits_for_the_log_and_cools_the_directory_down() {
    let mut table = table();
    let writer = active_holder(&mut table, 1, START);
    write_behind(&mut table, writer, START);
    let mut wait = read(&mut table, START);
    assert_eq!(table.poll_exclusive(&mut wait, START), Some(LEASE_TERM));
    assert_eq!(acknowledge_all(&mut table, writer), [Recall::Exclusive]);
    assert_eq!(table.poll_exclusive(&mut wait, START), None);
    assert_eq!(write_behind(&mut table, writer, LEASE_TERM), None);
    assert!(write_behind(&mut table, writer, 5 * LEASE_TERM).is_some());
}

/// Returns for how long a read waits for a holder that stays in contact for `alive`.
fn recall_time(is_restricted: bool, alive: Duration) -> Duration {
    let mut table = table();
    let owner = HolderOwner {
        is_restricted,
        ..owner(1)
    };
    let writer = table.register(owner, None, START);
    table.begin_term(writer, START);
    write_behind(&mut table, writer, START);
    let mut wait = read(&mut table, START);
    let mut now = START;
    while table.poll_exclusive(&mut wait, now).is_some() {
        now += Duration::from_secs(1);
        if now <= alive {
            table.record_contact(owner.session, now);
        }
    }
    assert!(read(&mut table, now).is_empty());
    now
}

#[test]
fn recall_waits_for_at_most_two_terms() {
    let minute = Duration::from_secs(60);
    assert_eq!(recall_time(false, Duration::ZERO), LEASE_TERM);
    assert_eq!(recall_time(false, minute), 2 * LEASE_TERM);
    assert_eq!(recall_time(true, minute), 2 * LEASE_TERM);
}

#[test]
fn change_in_progress_prevents_exclusive_leases() {
    let mut table = table();
    let writer = active_holder(&mut table, 1, START);
    let change = table.begin_change(WRITER, &[]);
    assert!(table.visit(change, &[DIR], START).is_empty());
    assert_eq!(write_behind(&mut table, writer, START), None);
    table.end_change(change);
    assert!(write_behind(&mut table, writer, START).is_some());
}

#[test]
fn new_leader_recalls_what_a_session_may_have_from_its_predecessor() {
    let mut table = table();
    table.inherit_exclusive(SessionId(1), ExclusiveMode::WriteBehind, START);
    let mut wait = read(&mut table, START);
    active_holder(&mut table, 1, START);
    // The response is lost, so the client registers again.
    let writer = active_holder(&mut table, 1, START);
    assert!(table.poll_exclusive(&mut wait, START).is_some());
    assert_eq!(acknowledge_all(&mut table, writer), [Recall::Exclusive]);
    assert_eq!(table.poll_exclusive(&mut wait, START), None);
}

#[test]
fn change_recalls_only_the_brief_leases_on_what_it_changes() {
    let mut table = table();
    let ids = [1, 2, 3].map(|session| active_holder(&mut table, session, START));
    let targets = [
        Target::Name(DentryName::new(DIR, b"name")),
        Target::Name(DentryName::new(DIR, b"other")),
        Target::Permissions(DIR),
    ];
    for (id, target) in ids.iter().zip(&targets) {
        assert!(table.grant_brief(*id, target, None, table.stamp(), START));
    }
    assert_eq!(change(&mut table, DIR, &ids[..1], START), START);
    assert_eq!(table.stats(START).recalls, 1);

    // The log of a client that writes behind would change them without a recall.
    let writer = active_holder(&mut table, 4, START);
    assert_eq!(
        write_behind(&mut table, writer, START),
        Some(ExclusiveMode::Names)
    );

    table.tick(|_| true, LEASE_TERM);
    assert_eq!(table.stats(LEASE_TERM).leases, 1);
}

fn lease_name(table: &mut LeaseTable, id: HolderId, name: &DentryName) -> bool {
    let name = (name.clone(), SubvolumeId::NONE);
    table.grant_exclusive_name(id, name, table.stamp(), START)
}

#[test]
fn exclusive_name_is_lost_only_if_its_recall_is_not_answered() {
    let [wanted, other] = [b"wanted", b"others"].map(|name| DentryName::new(DIR, name));
    let mut table = table();
    let [id, rival] = [1, 2].map(|session| active_holder(&mut table, session, START));
    assert!(lease_name(&mut table, id, &wanted) && lease_name(&mut table, id, &other));
    assert!(!lease_name(&mut table, rival, &wanted));

    let unrelated = table.begin_change(WRITER, &[DentryName::new(DIR, b"unrelated")]);
    assert!(table.visit(unrelated, &[DIR], START).is_empty());
    let change = table.begin_change(WRITER, std::slice::from_ref(&wanted));
    let mut wait = table.visit(change, &[DIR], START);
    assert_eq!(table.poll_exclusive(&mut wait, START), Some(LEASE_TERM));
    assert_eq!(table.name_fate(SessionId(1), &wanted), NameFate::Kept);

    let mut answered = table.clone();
    assert_eq!(acknowledge_all(&mut answered, id), [Recall::Exclusive]);
    assert_eq!(answered.poll_exclusive(&mut wait.clone(), START), None);
    // The holder has reported its reservations, so a commit that still names the lease is a delayed
    // one.
    assert_eq!(answered.name_fate(SessionId(1), &wanted), NameFate::Lost);
    assert_eq!(answered.unrecorded_lapses(), []);

    assert_eq!(table.poll_exclusive(&mut wait, LEASE_TERM), None);
    let lapses = table.unrecorded_lapses();
    assert!(matches!(lapses[..], [lapse] if lapse.session() == SessionId(1)));
    table.forget_lapses(&lapses);
    assert_eq!(table.unrecorded_lapses(), []);
    assert_eq!(table.name_fate(SessionId(1), &wanted), NameFate::Lost);
    assert_eq!(table.name_fate(SessionId(1), &other), NameFate::Kept);
    // There is nobody to wait for now.
    let change = table.begin_change(WRITER, std::slice::from_ref(&other));
    assert!(table.visit(change, &[DIR], LEASE_TERM).is_empty());
    assert_eq!(table.name_fate(SessionId(1), &other), NameFate::Lost);
}

#[test]
fn client_that_finds_a_new_leader_late_loses_only_the_names_that_others_have_used() {
    let [wanted, other] = [b"wanted", b"others"].map(|name| DentryName::new(DIR, name));
    let late = SessionId(1);
    let mut table = table();
    table.inherit_exclusive(late, ExclusiveMode::Names, START);
    let change = table.begin_change(WRITER, std::slice::from_ref(&wanted));
    let mut wait = table.visit(change, &[DIR], START);
    assert_eq!(
        table.name_fate(late, &wanted),
        NameFate::UnusedSinceElection
    );

    assert_eq!(table.poll_exclusive(&mut wait, LEASE_TERM), None);
    assert_eq!(table.name_fate(late, &wanted), NameFate::Lost);
    let own = ChangeOrigin {
        session: late,
        ..WRITER
    };
    table.begin_change(own, std::slice::from_ref(&other));
    assert_eq!(table.name_fate(late, &other), NameFate::UnusedSinceElection);

    let many = (0..1_u32 << 15).map(|number| DentryName::new(DIR, &number.to_le_bytes()));
    table.begin_change(WRITER, &many.collect::<Vec<_>>());
    assert_eq!(table.name_fate(late, &other), NameFate::Lost);
}

#[test]
fn exclusive_names_are_recalled_for_their_directory() {
    let name = DentryName::new(DIR, b"name");
    let mut table = table();
    let [id, rival] = [1, 2].map(|session| active_holder(&mut table, session, START));
    assert!(lease_name(&mut table, id, &name));

    let mut removing = table.clone();
    let change = removing.begin_change(WRITER, &[]);
    removing.add_permissions(change, &[DIR]);
    assert!(!removing.visit(change, &[DIR], START).is_empty());

    assert_eq!(write_behind(&mut table, rival, START), None);
    assert_eq!(acknowledge_all(&mut table, id), [Recall::Exclusive]);
    assert!(write_behind(&mut table, rival, START).is_some());
    assert!(!lease_name(&mut table, id, &name));
}

#[test]
fn names_that_are_never_created_do_not_accumulate() {
    let mut table = table();
    let id = active_holder(&mut table, 1, START);
    let mut names = (0..).map(|number: u32| DentryName::new(DIR, &number.to_le_bytes()));
    for name in names.by_ref().take(2 * LOCAL_RESERVATIONS_MAX) {
        assert!(lease_name(&mut table, id, &name));
        table.release_exclusive_name(SessionId(1), &name);
    }
    assert_eq!(table.exclusive_sessions().count(), 0);
    let granted = names.take_while(|name| lease_name(&mut table, id, name));
    assert_eq!(granted.count(), LOCAL_RESERVATIONS_MAX);
    assert_eq!(acknowledge_all(&mut table, id), [Recall::Exclusive]);
    assert!(lease_name(&mut table, id, &DentryName::new(DIR, b"name")));
}

#[test]
fn names_of_a_client_that_ignores_recalls_are_bounded() {
    let mut table = table();
    let mut now = START;
    let mut granted = 0;
    for number in 0..3 * LOCAL_RESERVATIONS_MAX {
        let id = active_holder(&mut table, 1, now);
        let name = DentryName::new(DIR, &number.to_le_bytes());
        let name = (name, SubvolumeId::NONE);
        granted += usize::from(table.grant_exclusive_name(id, name, table.stamp(), now));
        now += 2 * LEASE_TERM;
        table.tick(|_| true, now);
    }
    assert_eq!(granted, 2 * LOCAL_RESERVATIONS_MAX);
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "`by_key` must list exactly the leases of the holders")]
fn lease_that_would_never_be_recalled_is_detected() {
    let mut table = table();
    let id = active_holder(&mut table, 1, START);
    assert!(lease(&mut table, id, DIR, START));
    table.by_key.clear();
    table.tick(|_| true, START);
}

//! Checks of a real cluster: many named checks, in groups. Several clusters work through the groups at
//! the same time, since most checks wait more than they compute.
//!
//! A check acts as clients do and asks every node what it sees. Each group has new servers, unless they are reused. After it all tables, all
//! definitions and all prepared transactions are compared. A check that leaves the cluster unable
//! to write fails, and the cluster is restarted for the next one.

mod absent_node;
mod addresses;
mod advisory;
mod applied_again;
mod applied_as;
mod apply_workers;
pub mod arena;
mod audited;
mod awaited_rows;
mod backups;
mod balancing;
mod beside;
mod callers;
mod catalogs;
mod catching_up;
mod causes;
mod changed_names;
mod checking;
mod chosen;
mod commit;
mod commit_retries;
pub mod compare;
mod concurrent_definitions;
mod concurrently;
mod concurrently_races;
mod conflicts;
mod contested_rows;
mod continuous;
mod copied_subscriptions;
mod crowds;
mod custom_settings;
mod cut;
mod ddl;
mod decided;
mod defaults_of_others;
mod definitions;
mod dependency_waits;
mod direct_changes;
mod dropped_meanwhile;
mod early;
mod encodings;
mod endless;
mod endurance;
mod exact_values;
mod exclusions;
mod extension_triggers;
mod failing;
mod failover;
mod features;
mod first_effect;
mod foreign;
mod fresh_reads;
mod grouped;
mod health;
mod identities;
mod index_builds;
mod integrity;
pub(crate) mod joining;
mod keyless;
mod large;
mod large_objects;
mod large_stream;
mod last_moment;
mod last_values;
mod leaving;
mod like_plain;
pub(crate) mod load;
mod local;
mod local_waits;
mod lock_extent;
mod lock_names;
mod lock_order;
mod lock_table;
mod log_messages;
pub mod long;
mod lost_proxies;
mod maintenance;
mod many_rows;
mod many_tables;
mod mix_ups;
mod monitoring;
mod move_faults;
mod moved_fields;
mod mover;
mod moves;
mod moving_in;
mod moving_out;
mod mtmctl;
mod mtmctl_rights;
mod names_of_nodes;
mod namesakes;
mod needless_waits;
mod neighbours;
mod nested_statements;
mod newer;
mod newer_copies;
mod no_more_rights;
mod node_slots;
mod notify;
mod numbers;
mod object_waits;
mod objects;
mod older_state;
mod on_the_side;
mod one_node;
mod operator_classes;
mod optimistic;
mod ordinary_roles;
mod other_version;
mod outdated_rows;
mod over_time;
mod overtaken;
mod own_obstacles;
mod owners;
mod partition;
mod partition_waits;
mod past_the_cluster;
mod peers;
mod pending_checks;
mod prepared_locks;
mod promises;
mod queue_heads;
mod raw_client;
mod recipes;
mod referee;
mod refused_first;
mod reindex_waits;
mod remote_calls;
mod renames;
mod renewal;
mod repairs;
mod replay;
mod replica_mode;
mod replica_role;
mod retained_wal;
mod returning;
mod reused_addresses;
mod rewritten;
mod rights;
mod rings;
mod role_settings;
mod roles;
mod room;
mod row_locks;
mod row_orders;
mod row_waits;
mod rows;
mod schema;
mod schema_details;
mod schema_races;
mod schema_waits;
mod schemas_of_others;
mod scram_keys;
mod sequences;
mod settings;
mod shared_rights;
mod shares;
mod shop;
mod signatures;
mod standby;
mod standstill;
mod statement_retries;
mod statements_in_triggers;
mod stream;
mod stream_order;
mod stream_reader;
mod table_locks;
mod tables;
mod temporary_names;
mod time_zones;
mod tripwire;
mod twophase;
mod unflushed;
mod unique_builds;
mod unlogged;
mod unlogged_as_logged;
mod unsent_writes;
mod upgrade;
mod upsert_moments;
mod value_waits;
mod waits;
mod watchdog;
mod wraparound;

use crate::artefacts::Profile;
use crate::cluster::{Cluster, Kind, Order};
use crate::host::{default_directory, has_assertions, yield_to_others};
use crate::server::{Server, free_ports};
use anyhow::{Context, Result};
use arena::Arena;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

/// A check: a group, a name, and what it does.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    group: &'static str,
    name: &'static str,
    run: fn(&Arena) -> Result<()>,
}

/// The checks of one module, named after their functions.
macro_rules! checks {
    ($group:literal: $($name:ident),+ $(,)?) => {
        pub(super) const CHECKS: &[crate::suite::Check] = &[
            $(crate::suite::Check::new($group, stringify!($name), $name)),+
        ];
    };
}
use checks;

impl Check {
    const fn new(group: &'static str, name: &'static str, run: fn(&Arena) -> Result<()>) -> Self {
        Self { group, name, run }
    }

    fn full_name(&self) -> String {
        format!("{}::{}", self.group, self.name)
    }

    /// How long it may take. Who asks for long ones waits for them.
    fn limit(&self) -> Duration {
        let is_this = |check: &Self| (check.group, check.name) == (self.group, self.name);
        let is_long = ON_DEMAND.iter().any(|group| group.iter().any(is_this))
            || std::env::var_os("MTM_PAIRS").is_some();
        match self.group {
            _ if is_long => Duration::MAX,
            // These wait for an older release to be compiled.
            "upgrade" => 2 * watchdog::LIMIT,
            _ => watchdog::LIMIT,
        }
    }
}

/// These take minutes each: they run for who names them.
const ON_DEMAND: &[&[Check]] =
    &[moves::CHECKS, move_faults::CHECKS, endurance::CHECKS, upgrade::ON_DEMAND];

const GROUPS: &[&[Check]] = &[
    commit::CHECKS,
    features::CHECKS,
    watchdog::CHECKS,
    // These read all tables, again and again: before there are many.
    checking::CHECKS,
    continuous::CHECKS,
    repairs::CHECKS,
    like_plain::CHECKS,
    last_moment::CHECKS,
    notify::CHECKS,
    moving_in::CHECKS,
    twophase::CHECKS,
    rows::CHECKS,
    exact_values::CHECKS,
    tables::CHECKS,
    newer::CHECKS,
    scram_keys::CHECKS,
    newer_copies::CHECKS,
    catalogs::CHECKS,
    temporary_names::CHECKS,
    unlogged::CHECKS,
    unlogged_as_logged::CHECKS,
    encodings::CHECKS,
    wraparound::CHECKS,
    identities::CHECKS,
    keyless::CHECKS,
    foreign::CHECKS,
    integrity::CHECKS,
    applied_as::CHECKS,
    decided::CHECKS,
    schema::CHECKS,
    rewritten::CHECKS,
    ddl::CHECKS,
    chosen::CHECKS,
    concurrently::CHECKS,
    concurrently_races::CHECKS,
    unique_builds::CHECKS,
    maintenance::CHECKS,
    direct_changes::CHECKS,
    sequences::CHECKS,
    last_values::CHECKS,
    shares::CHECKS,
    definitions::CHECKS,
    conflicts::CHECKS,
    row_locks::CHECKS,
    row_waits::CHECKS,
    lock_names::CHECKS,
    value_waits::CHECKS,
    needless_waits::CHECKS,
    local_waits::CHECKS,
    row_orders::CHECKS,
    queue_heads::CHECKS,
    outdated_rows::CHECKS,
    contested_rows::CHECKS,
    upsert_moments::CHECKS,
    exclusions::CHECKS,
    many_rows::CHECKS,
    table_locks::CHECKS,
    lock_extent::CHECKS,
    lock_order::CHECKS,
    partition_waits::CHECKS,
    reindex_waits::CHECKS,
    object_waits::CHECKS,
    dependency_waits::CHECKS,
    statements_in_triggers::CHECKS,
    pending_checks::CHECKS,
    replica_mode::CHECKS,
    advisory::CHECKS,
    rings::CHECKS,
    crowds::CHECKS,
    fresh_reads::CHECKS,
    awaited_rows::CHECKS,
    causes::CHECKS,
    waits::CHECKS,
    standstill::CHECKS,
    schema_waits::CHECKS,
    schema_races::CHECKS,
    schema_details::CHECKS,
    overtaken::CHECKS,
    large::CHECKS,
    over_time::CHECKS,
    large_stream::CHECKS,
    large_objects::CHECKS,
    stream::CHECKS,
    stream_order::CHECKS,
    local::CHECKS,
    recipes::CHECKS,
    objects::CHECKS,
    one_node::CHECKS,
    roles::CHECKS,
    shared_rights::CHECKS,
    rights::CHECKS,
    no_more_rights::CHECKS,
    neighbours::CHECKS,
    unsent_writes::CHECKS,
    endless::CHECKS,
    on_the_side::CHECKS,
    changed_names::CHECKS,
    signatures::CHECKS,
    operator_classes::CHECKS,
    nested_statements::CHECKS,
    extension_triggers::CHECKS,
    refused_first::CHECKS,
    renames::CHECKS,
    node_slots::CHECKS,
    reused_addresses::CHECKS,
    mix_ups::CHECKS,
    namesakes::CHECKS,
    moved_fields::CHECKS,
    time_zones::CHECKS,
    index_builds::CHECKS,
    replica_role::CHECKS,
    dropped_meanwhile::CHECKS,
    first_effect::CHECKS,
    concurrent_definitions::CHECKS,
    role_settings::CHECKS,
    remote_calls::CHECKS,
    log_messages::CHECKS,
    callers::CHECKS,
    returning::CHECKS,
    catching_up::CHECKS,
    peers::CHECKS,
    failover::CHECKS,
    commit_retries::CHECKS,
    statement_retries::CHECKS,
    optimistic::CHECKS,
    replay::CHECKS,
    joining::CHECKS,
    copied_subscriptions::CHECKS,
    retained_wal::CHECKS,
    audited::CHECKS,
    standby::CHECKS,
    beside::CHECKS,
    leaving::CHECKS,
    mtmctl::CHECKS,
    mtmctl_rights::CHECKS,
    moving_out::CHECKS,
    failing::CHECKS,
    apply_workers::CHECKS,
    own_obstacles::CHECKS,
    older_state::CHECKS,
    backups::CHECKS,
    partition::CHECKS,
    absent_node::CHECKS,
    lost_proxies::CHECKS,
    prepared_locks::CHECKS,
    many_tables::CHECKS,
    referee::CHECKS,
    addresses::CHECKS,
    renewal::CHECKS,
    room::CHECKS,
    numbers::CHECKS,
    custom_settings::CHECKS,
    grouped::CHECKS,
    early::CHECKS,
    unflushed::CHECKS,
    applied_again::CHECKS,
    health::CHECKS,
    balancing::CHECKS,
    monitoring::CHECKS,
    past_the_cluster::CHECKS,
    owners::CHECKS,
    names_of_nodes::CHECKS,
    ordinary_roles::CHECKS,
    schemas_of_others::CHECKS,
    defaults_of_others::CHECKS,
    promises::CHECKS,
    lock_table::CHECKS,
    settings::CHECKS,
    // The release that it begins with is compiled meanwhile.
    upgrade::CHECKS,
];

/// Checks that run while no other cluster runs one: they measure how long something takes, or keep all
/// processors busy.
const ALONE: &[&str] = &[
    "conflicts::deadlock_is_resolved_at_once",
    "conflicts::three_node_deadlock",
    "crowds::at_an_advisory_lock",
    "failover::nobody_is_left_out_of_a_busy_machine",
    "large::small_commits_go_on_meanwhile",
    "large_stream::small_ones_on_the_origin",
    "peers::one_takes_connections_and_does_not_answer",
    "peers::one_lets_in_and_does_not_answer",
    "renewal::protected_from_now_on",
];

/// Does `work` beside that of other clusters, or alone.
fn on_machine<T>(alone: bool, work: impl FnOnce() -> T) -> T {
    static MACHINE: RwLock<()> = RwLock::new(());
    /// A reader that comes back at once would overtake the writer that it has just woken, again and again.
    static TURNSTILE: Mutex<()> = Mutex::new(());
    let turn = TURNSTILE.lock().unwrap_or_else(PoisonError::into_inner);
    let _alone = alone.then(|| MACHINE.write().unwrap_or_else(PoisonError::into_inner));
    let _together = (!alone).then(|| MACHINE.read().unwrap_or_else(PoisonError::into_inner));
    drop(turn);
    work()
}

/// From one cluster's first port to the next one's. What checks start beside a cluster takes ports
/// behind its own.
const PORTS: u16 = 300;

/// The checks are written for so many.
const NODES: usize = 3;

/// How to run the checks.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Only checks whose full name contains one of these; all if empty.
    pub filter: Vec<String>,
    /// Only those of this length.
    pub length: long::Length,
    /// Where the cluster goes; the usual place if nothing is said.
    pub dir: Option<PathBuf>,
    /// Leave the cluster running.
    pub keep: bool,
    /// How to compile the extension.
    pub profile: Profile,
    /// Settings for every node.
    pub set: Vec<(String, String)>,
    /// Three names for one plain server, to test the checks themselves.
    pub plain: bool,
    /// The cluster has a fourth node, which stands still while the checks run.
    pub degraded: bool,
    /// The first port, if it matters.
    pub port: Option<u16>,
    /// So many clusters at the same time, if there are as many groups of checks.
    pub clusters: usize,
    /// Whether groups find what earlier ones have left, in place of new servers.
    pub reuse: Reuse,
}

/// When a group of checks goes on with the servers of the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reuse {
    /// Each gets new ones.
    Never,
    /// New servers take seconds. So does each comparison, dump and copy of those that have grown.
    /// Nor are those kept whose schema `public` is left open: the next group would behave otherwise than alone.
    WhileSmall,
    /// Whatever is in them.
    Always,
}

impl Reuse {
    fn keeps(self, arena: &Arena) -> bool {
        // What ordinary roles have or may do in `public` decides as whom peers call everybody's functions. And while one
        // may read every table, no catalog can be copied.
        let is_like_new = "
            SELECT pg_database_size(current_database()) < pg_size_bytes('24 MB') AND NOT EXISTS (
              SELECT FROM pg_roles r WHERE NOT rolsuper AND rolname !~ '^pg_'
                 AND (has_schema_privilege(r.oid, 'public', 'CREATE') OR pg_has_role(r.oid, 'pg_read_all_data', 'MEMBER') OR EXISTS (
                   SELECT FROM pg_shdepend o JOIN pg_depend d USING (classid, objid)
                    WHERE o.refobjid = r.oid AND o.deptype = 'o' AND d.refobjid = 'public'::regnamespace)))";
        match self {
            Self::Never => false,
            Self::WhileSmall => arena.ask(1, is_like_new).is_ok_and(|answer| answer == "t"),
            Self::Always => true,
        }
    }
}

/// How many checks passed and failed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// Passed.
    pub passed: usize,
    /// Failed.
    pub failed: usize,
    /// What failed, each with what it said: shown again at the end, where people look first.
    pub failures: Vec<String>,
}

impl Tally {
    /// Adds another tally.
    pub fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.failures.extend(other.failures);
    }

    /// One more that failed.
    pub fn fail(&mut self, what: String) {
        self.failed += 1;
        self.failures.push(what);
    }

    /// Says again what has failed. Of a run that is stopped only the last lines may be left.
    pub fn remind(&self) {
        for what in &self.failures {
            println!("failed so far: {}", what.lines().take(2).collect::<Vec<_>>().join(":"));
        }
    }
}

/// Names of all checks.
#[must_use]
pub fn names() -> Vec<String> {
    let groups = GROUPS.iter().chain(ON_DEMAND);
    groups.flat_map(|group| group.iter().map(Check::full_name)).collect()
}

/// The groups of checks that no cluster has begun yet.
type Queue = Mutex<VecDeque<Vec<&'static Check>>>;

/// Starts clusters and runs the checks on them.
///
/// # Errors
/// When the first cluster does not start.
pub fn run(plan: &Plan) -> Result<Tally> {
    let dir = match &plan.dir {
        Some(dir) => std::path::absolute(dir)?,
        None => default_directory("test")?,
    };
    crate::initdb_cache::during(&dir, || run_in(dir.clone(), plan))
}

fn run_in(dir: PathBuf, plan: &Plan) -> Result<Tally> {
    let wanted = |check: &&Check| {
        let name = check.full_name();
        let is_named = |part: &String| format!("^{name}").contains(part.as_str());
        plan.length.fits(&name) && (plan.filter.is_empty() || plan.filter.iter().any(is_named))
    };
    let on_demand = if plan.filter.is_empty() { &[][..] } else { ON_DEMAND };
    let groups = GROUPS.iter().chain(on_demand);
    let groups = groups.map(|group| group.iter().filter(wanted).collect::<Vec<_>>());
    let groups: VecDeque<_> = groups.filter(|group| !group.is_empty()).collect();
    if groups.is_empty() {
        return Ok(Tally::default());
    }
    let clusters = if plan.plain { 1 } else { plan.clusters.min(groups.len()) };
    let upgrades = groups.len() > 1 && groups.iter().any(|group| group[0].group == "upgrade");
    let queue = Mutex::new(groups);

    Cluster::clear(&dir)?;
    let (kind, nodes) = if plan.plain {
        (Kind::Plain, 1)
    } else {
        (Kind::Multimaster, NODES + usize::from(plan.degraded))
    };
    let (port, profile) = (plan.port, plan.profile);
    let order = Order { kind, nodes, dir, port, set: plan.set.clone(), profile };
    let first = Cluster::create(&order)?;
    if clusters > 1 {
        crate::wait::say_whole_steps();
    }
    let run_one = |number| {
        let made = if number == 1 {
            Ok((order.clone(), first.clone()))
        } else {
            beside(&order, &first, number)
        };
        let mut tally = Tally::default();
        let end = made.and_then(|(order, cluster)| work(cluster, &order, plan, &queue, &mut tally));
        if let Err(error) = end {
            println!("{error:#}");
            tally.fail(format!("{error:#}"));
        }
        tally
    };
    let mut sum = Tally::default();
    std::thread::scope(|scope| {
        if upgrades {
            scope.spawn(|| {
                yield_to_others();
                upgrade::prepare(&order.dir);
            });
        }
        let run_one = &run_one;
        let each = (1..=clusters).map(|number| scope.spawn(move || run_one(number)));
        for one in each.collect::<Vec<_>>() {
            sum.add(one.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    if sum.failed == 0 && !plan.keep {
        upgrade::forget();
    }
    Ok(sum)
}

/// One more cluster like the first one, in a place of its own.
fn beside(order: &Order, first: &Cluster, number: usize) -> Result<(Order, Cluster)> {
    let name = order.dir.file_name().context("a cluster's directory has a name")?;
    let dir = order.dir.with_file_name(format!("{}-{number}", name.to_string_lossy()));
    Cluster::clear(&dir)?;
    let behind = PORTS * u16::try_from(number - 1)?;
    let port = free_ports(first.nodes[0].port + behind, order.nodes, order.port.is_some())?;
    let order = Order { dir, port: Some(port), ..order.clone() };
    let cluster = first.like_this(&order)?;
    Ok((order, cluster))
}

/// Lets a cluster run groups of checks until none is left.
fn work(
    cluster: Cluster,
    order: &Order,
    plan: &Plan,
    queue: &Queue,
    tally: &mut Tally,
) -> Result<()> {
    let mut arena = Arena::new(cluster);
    arena.profile = order.profile;
    if plan.plain {
        let only = arena.cluster.nodes[0].clone();
        arena.cluster.nodes = (1..=3).map(|id| Server { id, ..only.clone() }).collect();
    }
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
    let mut last = None;
    while let Some(group) = next() {
        if let Some(last) = last.replace(group[0].group)
            && !plan.plain
            && !plan.reuse.keeps(&arena)
            && let Err(error) = on_machine(false, || arena.cluster.renew(last))
        {
            // Without this cluster the others would take twice as long to get to the sum.
            let what = format!("new servers after {last} ... FAILED\n{error:#}");
            println!("{what}");
            tally.fail(what);
            on_machine(false, || arena.cluster.renew("failed"))?;
        }
        run_group(&mut arena, &group, order, tally)?;
        tally.remind();
    }
    if plan.keep || tally.failed > 0 {
        arena.cluster.stop_all()?;
        println!("the cluster's data and logs are kept in {}", arena.cluster.dir.display());
        Ok(())
    } else {
        arena.cluster.destroy()
    }
}

fn run_group(
    arena: &mut Arena,
    group: &[&'static Check],
    order: &Order,
    tally: &mut Tally,
) -> Result<()> {
    let last = Check::new(group[0].group, "equal_everywhere", compare::everything);
    for check in group.iter().copied().chain([&last]) {
        let alone = ALONE.contains(&check.full_name().as_str());
        let absent = if std::ptr::eq(check, &raw const last) {
            None
        } else {
            absent_node::take_fourth(arena)?
        };
        let result = on_machine(alone, || run_check(arena, check));
        let passed = result.is_ok();
        if let Some(absent) = absent {
            arena.cluster.nodes.push(absent.clone());
            if !passed || group.last().is_some_and(|end| std::ptr::eq(*end, check)) {
                absent.thaw();
                failover::all_online(arena)?;
            }
        }
        match (result, known_gap(check)) {
            (Ok(()), None) => tally.passed += 1,
            (Err(why), None) => tally.fail(format!("check {}\n{why}", check.full_name())),
            (Err(_), Some(why)) => println!("    known gap, issue 2: {why}"),
            (Ok(()), Some(_)) => {
                println!("    passes now: take it out of KNOWN_GAPS");
                tally.fail(format!("check {} passes now", check.full_name()));
            }
        }
        if !passed {
            arena.recover(order)?;
        }
    }
    Ok(())
}

/// Checks of what is promised and not there yet. They run, and count neither way until they pass.
const KNOWN_GAPS: &[(&str, &str)] = &[];

fn known_gap(check: &Check) -> Option<&'static str> {
    let name = check.full_name();
    KNOWN_GAPS.iter().find(|(gap, _)| *gap == name).map(|(_, why)| *why)
}

thread_local! {
    /// What the running check has to say beside its result.
    static NOTES: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Says something about the running check. It is printed with the result: words of another cluster's
/// check could come between.
fn note(text: impl std::fmt::Display) {
    NOTES.with_borrow_mut(|notes| *notes += &format!("    {text}\n"));
}

/// What it says when it fails, with what the servers logged meanwhile.
fn run_check(arena: &Arena, check: &Check) -> Result<(), String> {
    let start = Instant::now();
    arena.mark_logs(&check.full_name());
    let result = watchdog::watch(&arena.cluster, &check.full_name(), check.limit(), || {
        catch_unwind(AssertUnwindSafe(|| without_failed_assertions(arena, check)))
            .unwrap_or_else(|panic| Err(anyhow::anyhow!("panicked: {}", words_of(&*panic))))
    });
    let seconds = start.elapsed().as_secs_f64();
    let result = result.map_err(|error| indented(&format!("{error:#}")) + &arena.log_extract());
    let (word, said) = match &result {
        Ok(()) => ("ok", ""),
        Err(said) => ("FAILED", said.as_str()),
    };
    print!("check {} ... {word} ({seconds:.2} s)\n{}{said}", check.full_name(), NOTES.take());
    result
}

/// Runs a check. The cluster may get over a node that an assertion has stopped, and the check would not notice.
fn without_failed_assertions(arena: &Arena, check: &Check) -> Result<()> {
    let nodes = if has_assertions() { &arena.cluster.nodes[..] } else { &[] };
    let length = |node: &Server| std::fs::metadata(&node.log).map_or(0, |log| log.len());
    let before: Vec<u64> = nodes.iter().map(length).collect();
    (check.run)(arena)?;
    for (node, from) in nodes.iter().zip(before) {
        let failed = failing::said_since(node, from, "TRAP: ")?;
        anyhow::ensure!(failed == 0, "an assertion has failed on node {}", node.id);
    }
    Ok(())
}

fn indented(text: &str) -> String {
    text.lines().fold(String::new(), |all, line| all + "    " + line + "\n")
}

fn words_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn listed_checks_are_there() {
        let names = super::names();
        for name in super::ALONE.iter().chain(super::long::LONG) {
            assert!(names.iter().any(|known| known == name), "{name}");
        }
    }

    #[test]
    fn each_group_has_short_checks() {
        for group in super::GROUPS {
            let is_short =
                |check: &super::Check| super::long::Length::Short.fits(&check.full_name());
            assert!(group.iter().any(is_short), "{}", group[0].group);
        }
    }

    #[test]
    fn names_are_unique() {
        let mut names = super::names();
        let all = names.len();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), all);
    }
}

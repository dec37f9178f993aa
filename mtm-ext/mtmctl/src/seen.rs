//! What `mtmctl serve` has seen of the cluster, for its page and its metrics.

use crate::node::Line;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// What was seen of the node.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    /// When, if ever.
    pub(crate) at: Option<Instant>,
    /// Its number, if it has one.
    pub(crate) id: String,
    /// Whether it takes clients, and its state in words.
    pub(crate) accepts: bool,
    pub(crate) state: String,
    /// The cluster first, then its nodes.
    pub(crate) health: Vec<Line>,
    /// When these lines came, by a session of their own.
    pub(crate) health_at: Option<Instant>,
    pub(crate) metrics: Vec<Vec<String>>,
    /// The last minutes.
    pub(crate) moments: VecDeque<Moment>,
    pub(crate) counted: Option<(Instant, Counted)>,
}

impl Seen {
    pub(crate) fn is_fresh(&self) -> bool {
        self.at.is_some_and(|at| at.elapsed() <= FRESH)
    }

    /// A number of `mtm.metrics()`.
    pub(crate) fn metric(&self, name: &str, labels: &str) -> Option<f64> {
        let row = self.metrics.iter().find(|row| row[0] == name && row[1] == labels)?;
        row[2].parse().ok()
    }

    /// Notes what has been counted since the last look.
    pub(crate) fn remember(&mut self, now: Instant) {
        let both = |name: &str| -> Option<f64> {
            let phase = |phase| self.metric(name, &format!("phase=\"{phase}\""));
            Some(phase("agree")? + phase("acknowledge")?)
        };
        let counted = || {
            Some(Counted {
                commits: self.metric("mtm_transactions_total", "outcome=\"committed\"")?,
                waits: self.metric("mtm_commit_wait_seconds_count", "phase=\"agree\"")?,
                wait_seconds: both("mtm_commit_wait_seconds_sum")?,
            })
        };
        let counted = counted().map(|counted| (now, counted));
        let before = std::mem::replace(&mut self.counted, counted);
        if let (Some((from, before)), Some((_, after))) = (before, counted)
            // It counts from 0 again after a restart.
            && after.waits >= before.waits && after.commits >= before.commits
        {
            let waits = after.waits - before.waits;
            let wait_ms = 1000.0 * (after.wait_seconds - before.wait_seconds) / waits;
            let commits = after.commits - before.commits;
            self.moments.push_back(Moment {
                at: now,
                commits_per_second: commits / now.duration_since(from).as_secs_f64().max(0.001),
                wait_ms: (waits > 0.0).then_some(wait_ms),
            });
        }
        let old = |moment: &Moment| now.duration_since(moment.at) > REMEMBERED;
        while self.moments.front().is_some_and(old) {
            self.moments.pop_front();
        }
    }

    /// Whether clients should come, and why not. A node that is only emptied is `draining`.
    pub(crate) fn online(&self, draining: u16) -> (u16, String) {
        let drained = || self.metric("mtm_draining", "") == Some(1.0);
        match self.at {
            Some(at) if at.elapsed() > FRESH => (503, "the node does not answer".to_owned()),
            Some(_) if self.accepts => (200, self.state.clone()),
            Some(_) if drained() => (draining, "the node is being drained".to_owned()),
            _ => (503, self.state.clone()),
        }
    }

    /// Says why the cluster's health is unknown, in place of what it was.
    pub(crate) fn lose_health(&mut self, why: &str) {
        let (level, problem) = ("critical".to_owned(), why.to_owned());
        (self.health, self.health_at) = (vec![Line { level, problem, ..Line::default() }], None);
    }

    /// Does so if the question for it hangs.
    pub(crate) fn expire_health(&mut self) {
        if self.health_at.is_some_and(|at| at.elapsed() > HEALTH_FRESH) {
            self.lose_health("mtm.health() does not answer");
        }
    }

    pub(crate) fn is_critical(&self) -> bool {
        let level = self.health.first().map(|line| &line.level);
        !self.is_fresh() || level.is_none_or(|level| level == "critical")
    }
}

/// What clients of the node had between two looks at it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) at: Instant,
    pub(crate) commits_per_second: f64,
    /// How long each waited for the other nodes, on the average; `None` if there was none.
    pub(crate) wait_ms: Option<f64>,
}

/// How long the page remembers commits.
pub(crate) const REMEMBERED: Duration = Duration::from_secs(300);

/// What was seen before that is no news any more.
pub(crate) const FRESH: Duration = Duration::from_secs(3);

/// The same of all nodes, for which `mtm.health()` waits a while.
pub(crate) const HEALTH_FRESH: Duration = Duration::from_secs(30);

/// Sums since the server started.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Counted {
    commits: f64,
    waits: f64,
    wait_seconds: f64,
}

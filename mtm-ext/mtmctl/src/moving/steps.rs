//! The steps of a move. Each follows from what both sides have, so whoever was interrupted goes on here.
//!
//! Nothing but [`Step::Close`] changes which side takes writes: specs/adr/0320.

/// What the user wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wish {
    /// The new side has all rows, and follows.
    Follow,
    /// The new side takes the old one's place.
    Switch,
    /// Nothing is left of the move on the old side.
    Cancel,
}

/// What both sides have of a move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Facts {
    /// The new side has the roles, the schema and the move's own table.
    pub(crate) loaded: bool,
    /// The old side publishes its tables.
    pub(crate) published: bool,
    /// The old side keeps its log for the new one.
    pub(crate) kept: bool,
    /// It has given a part of that up, for `max_slot_wal_keep_size`.
    pub(crate) invalidated: bool,
    /// The new side has a subscription.
    pub(crate) subscribed: bool,
    /// All tables were copied.
    pub(crate) copied: bool,
    /// The old side refuses writes: the new one has everything.
    pub(crate) closed: bool,
    /// The old side has a subscription itself, for the way back.
    pub(crate) returns: bool,
    /// That one is at work: the old side follows.
    pub(crate) follows: bool,
}

/// What can be done next. Each may be done again after it was interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Bring roles and schema.
    Load,
    /// Publish the old side's tables.
    Publish,
    /// Let the old side's log go.
    LetGo,
    /// Subscribe the new side.
    Subscribe,
    /// Wait until all rows are there.
    AwaitRows,
    /// Compare, and let the new side take the old one's place.
    Close,
    /// Take the subscription away.
    Unsubscribe,
    /// Take the publication away.
    Unpublish,
    /// Take the move's own table away from the new side.
    Forget,
    /// Let the old side follow.
    Return,
    /// Take away what was prepared for the way back.
    GiveUpReturn,
}

/// How a run ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The new side follows the old one.
    Follows,
    /// The new side has taken the old one's place.
    Moved,
    /// There is no move.
    Nothing,
    /// The old side has let its log go, so the new one lacks changes for good.
    Lost,
    /// What is named as the old side follows the other one.
    Swapped,
}

/// The next step, or the end.
pub(crate) const fn next(facts: Facts, wish: Wish) -> Result<Step, End> {
    if facts.follows && !facts.closed {
        return Err(End::Swapped);
    }
    if facts.closed || matches!(wish, Wish::Cancel) {
        return take_away(facts);
    }
    Ok(match facts {
        Facts { subscribed: true, kept: false, .. }
        | Facts { subscribed: true, invalidated: true, .. } => return Err(End::Lost),
        Facts { loaded: false, .. } => Step::Load,
        Facts { published: false, .. } => Step::Publish,
        // An earlier run was interrupted between the two.
        Facts { subscribed: false, kept: true, .. } => Step::LetGo,
        Facts { subscribed: false, .. } => Step::Subscribe,
        Facts { copied: false, .. } => Step::AwaitRows,
        Facts { .. } if matches!(wish, Wish::Switch) => Step::Close,
        Facts { .. } => return Err(End::Follows),
    })
}

const fn take_away(facts: Facts) -> Result<Step, End> {
    Ok(match facts {
        Facts { returns: true, closed: false, .. } => Step::GiveUpReturn,
        Facts { subscribed: true, .. } => Step::Unsubscribe,
        Facts { kept: true, .. } => Step::LetGo,
        Facts { published: true, .. } => Step::Unpublish,
        // Not before: rows would go round in a circle.
        Facts { returns: true, follows: false, .. } => Step::Return,
        Facts { returns: false, loaded: true, .. } => Step::Forget,
        Facts { closed: true, .. } => return Err(End::Moved),
        Facts { .. } => return Err(End::Nothing),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const WISHES: [Wish; 3] = [Wish::Follow, Wish::Switch, Wish::Cancel];

    /// Everything that can be there, whatever was interrupted.
    fn all() -> impl Iterator<Item = Facts> {
        (0..512).map(|bits| {
            let has = |bit: u32| bits >> bit & 1 == 1;
            Facts {
                loaded: has(0),
                published: has(1),
                kept: has(2),
                invalidated: has(2) && has(8),
                subscribed: has(3),
                copied: has(3) && has(4),
                closed: has(5),
                returns: has(6),
                follows: has(6) && has(7),
            }
        })
    }

    fn after(facts: Facts, step: Step) -> Facts {
        match step {
            Step::Load => Facts { loaded: true, ..facts },
            Step::Publish => Facts { published: true, ..facts },
            Step::LetGo => Facts { kept: false, invalidated: false, ..facts },
            Step::Subscribe => Facts { kept: true, subscribed: true, ..facts },
            Step::AwaitRows => Facts { copied: true, ..facts },
            Step::Close => Facts { closed: true, ..facts },
            Step::Unsubscribe => Facts { subscribed: false, copied: false, ..facts },
            Step::Unpublish => Facts { published: false, ..facts },
            Step::Forget => Facts { loaded: false, ..facts },
            Step::Return => Facts { follows: true, ..facts },
            Step::GiveUpReturn => Facts { returns: false, ..facts },
        }
    }

    fn run(mut facts: Facts, wish: Wish) -> (Facts, End, Vec<Step>) {
        let mut steps = Vec::new();
        loop {
            match next(facts, wish) {
                Ok(step) => {
                    assert!(steps.len() < 12, "{facts:?} {wish:?} does not end: {steps:?}");
                    steps.push(step);
                    facts = after(facts, step);
                }
                Err(end) => return (facts, end, steps),
            }
        }
    }

    #[test]
    fn every_wish_comes_true_from_wherever_it_was_interrupted() {
        for facts in all() {
            for wish in WISHES {
                let (left, end, _) = run(facts, wish);
                let wanted = match wish {
                    _ if facts.closed => End::Moved,
                    _ if facts.follows => End::Swapped,
                    Wish::Cancel => End::Nothing,
                    _ if facts.subscribed && (!facts.kept || facts.invalidated) => End::Lost,
                    Wish::Follow => End::Follows,
                    Wish::Switch => End::Moved,
                };
                assert_eq!(end, wanted, "{facts:?} {wish:?}");
                let nothing = match end {
                    End::Moved => Facts { closed: true, ..Facts::default() },
                    End::Nothing => Facts::default(),
                    _ => continue,
                };
                // The way back needs the new side's table.
                let way_back =
                    Facts { returns: true, follows: true, loaded: left.loaded, ..nothing };
                let wanted = if left.returns { way_back } else { nothing };
                assert_eq!(left, wanted, "{facts:?} {wish:?}");
            }
        }
    }

    #[test]
    fn only_who_wants_to_switch_closes_the_old_side_and_only_with_all_rows() {
        for facts in all() {
            for wish in WISHES {
                if next(facts, wish) == Ok(Step::Close) {
                    assert_eq!(wish, Wish::Switch);
                    assert!(facts.loaded && facts.published && facts.kept);
                    assert!(facts.subscribed && facts.copied);
                }
            }
        }
    }

    #[test]
    fn a_closed_side_is_never_copied_again() {
        let copies = [Step::Load, Step::Publish, Step::Subscribe, Step::AwaitRows, Step::Close];
        for facts in all().filter(|facts| facts.closed) {
            for wish in WISHES {
                assert!(!run(facts, wish).2.iter().any(|step| copies.contains(step)));
            }
        }
    }

    #[test]
    fn rows_never_go_round_in_a_circle() {
        for facts in all() {
            for wish in WISHES {
                if next(facts, wish) == Ok(Step::Return) {
                    assert!(facts.closed && !facts.subscribed && !facts.published);
                }
                if facts.follows {
                    assert_ne!(next(facts, wish), Ok(Step::Subscribe));
                }
            }
        }
    }

    #[test]
    fn a_move_that_nobody_interrupts() {
        let (_, _, steps) = run(Facts::default(), Wish::Switch);
        let there = [Step::Load, Step::Publish, Step::Subscribe, Step::AwaitRows, Step::Close];
        let away = [Step::Unsubscribe, Step::LetGo, Step::Unpublish, Step::Forget];
        assert_eq!(steps, [there.as_slice(), away.as_slice()].concat());
    }
}

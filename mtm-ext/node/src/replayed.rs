//! The schema changes of a transaction that is replayed: which of them is to blame when it fails, and which are tried
//! without users' functions the next time. A statement is known by its place among the messages about the schema.

/// A message about the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A statement, which an administrator may want left out.
    Statement {
        /// Whether he does.
        is_skipped: bool,
    },
    /// What the last statement has done on its origin, and must have done here.
    Effect,
    /// What has come of statements on their origin, to be compared.
    Outcome,
    /// Anything else.
    Other,
}

/// One try of the transaction.
#[derive(Clone, Copy, Debug, Default)]
struct Try {
    /// How many messages have come.
    come: u32,
    /// The last statement.
    last: Option<u32>,
    /// The statement that is to blame if something fails now.
    to_blame: Option<u32>,
    /// The last one that has called a function, or has gone without.
    calling: Option<u32>,
    /// The first one that has called one and has not been tried without.
    untried: Option<u32>,
    /// Whether the last statement was left out.
    left_out: bool,
    /// Whether any was.
    lacks_one: bool,
}

/// What is known of the transaction, over all its tries.
#[derive(Debug, Default)]
pub struct Replayed {
    transaction: String,
    current: Try,
    /// Statements that are tried without functions, and whether these are blamed: then it goes without what they are
    /// needed for, too.
    without: Vec<(u32, bool)>,
}

impl Replayed {
    /// A try of this transaction begins.
    pub fn begin(&mut self, transaction: String) {
        if self.transaction != transaction {
            self.without.clear();
        }
        (self.transaction, self.current) = (transaction, Try::default());
    }

    /// What `multimaster.skip_statement` calls the next message.
    #[must_use]
    pub fn next_name(&self) -> String {
        self.name(self.current.come + 1)
    }

    /// The next message comes. Returns whether it is to be executed; [`Self::executed`] follows if that goes well.
    pub fn take(&mut self, part: Part) -> bool {
        let current = &mut self.current;
        current.come += 1;
        if let Part::Statement { is_skipped } = part {
            current.last = Some(current.come);
            current.left_out = is_skipped;
            current.lacks_one |= is_skipped;
        }
        if current.left_out && part != Part::Other {
            return false;
        }
        current.to_blame = match part {
            Part::Statement { .. } | Part::Effect => current.last,
            // A function may have made a statement do something else than the origin says.
            Part::Outcome => current.untried.or(current.calling),
            Part::Other => None,
        };
        if self.is_second_try() {
            self.called();
        }
        true
    }

    /// It has gone well.
    pub const fn executed(&mut self) {
        self.current.to_blame = None;
    }

    /// A function is called that may do something else on each node.
    pub fn called(&mut self) {
        let statement = Some(self.current.come);
        if self.current.to_blame == statement {
            self.current.calling = statement;
            if self.current.untried.is_none() && !self.is_second_try() {
                self.current.untried = statement;
            }
        }
    }

    /// Whether the outcome may be the doing of one. Without one of the statements it differs anyway.
    #[must_use]
    pub const fn has_called(&self) -> bool {
        self.current.calling.is_some() && !self.current.lacks_one
    }

    /// After an error: the name of the statement that has failed, if it was one.
    #[must_use]
    pub fn failed(&self) -> Option<String> {
        self.current.to_blame.map(|statement| self.name(statement))
    }

    /// After an error: whether to try again at once, now without functions, which may be `blamed`. If that fails, too,
    /// all begins anew, since the cause may be gone meanwhile.
    pub fn tries_without_functions(&mut self, blamed: bool) -> bool {
        let Some(failed) = self.current.to_blame.filter(|_| !self.is_tried(blamed)) else {
            self.without.clear();
            return false;
        };
        self.without.retain(|(statement, _)| *statement != failed);
        self.without.push((failed, blamed));
        true
    }

    /// Whether this is such a try of the running statement.
    #[must_use]
    pub fn is_second_try(&self) -> bool {
        self.is_tried(false)
    }

    /// The same, and functions are blamed.
    #[must_use]
    pub fn does_without(&self) -> bool {
        self.is_tried(true)
    }

    fn is_tried(&self, blamed: bool) -> bool {
        let mut without = self.without.iter();
        without.any(|(statement, by)| Some(*statement) == self.current.to_blame && *by >= blamed)
    }

    fn name(&self, statement: u32) -> String {
        format!("{} {statement}", self.transaction)
    }
}

#[cfg(test)]
mod tests {
    use super::{Part, Replayed};

    const STATEMENT: Part = Part::Statement { is_skipped: false };

    #[test]
    fn an_effect_is_its_statements() {
        let mut replayed = Replayed::default();
        replayed.begin("T".to_owned());
        assert!(replayed.take(STATEMENT));
        replayed.executed();
        assert!(replayed.take(Part::Effect));
        assert_eq!(replayed.failed().as_deref(), Some("T 1"));
        replayed.begin("T".to_owned());
        assert!(!replayed.take(Part::Statement { is_skipped: true }));
        assert!(!replayed.take(Part::Effect));
    }

    /// Two statements that call a function unless they go without, and their outcome.
    fn until_outcome(replayed: &mut Replayed) {
        replayed.begin("t".to_owned());
        for _ in 0..2 {
            assert!(replayed.take(STATEMENT));
            if !replayed.is_second_try() {
                replayed.called();
            }
            replayed.executed();
        }
        assert!(replayed.take(Part::Outcome));
    }

    #[test]
    fn another_outcome_is_blamed_on_each_caller_in_turn() {
        let mut replayed = Replayed::default();
        for (blamed, again) in [("t 1", true), ("t 2", true), ("t 2", false), ("t 1", true)] {
            until_outcome(&mut replayed);
            assert!(replayed.has_called());
            assert_eq!(replayed.failed().as_deref(), Some(blamed));
            assert_eq!(replayed.tries_without_functions(false), again);
        }
    }

    #[test]
    fn a_statement_goes_without_more_once_functions_are_blamed() {
        let mut replayed = Replayed::default();
        let mut attempt = |transaction: &str, blamed| {
            replayed.begin(transaction.to_owned());
            replayed.take(STATEMENT);
            let how = (replayed.is_second_try(), replayed.does_without());
            assert!(replayed.tries_without_functions(blamed));
            how
        };
        assert_eq!(attempt("t", false), (false, false));
        assert_eq!(attempt("t", true), (true, false));
        assert_eq!(attempt("u", true), (false, false));
        replayed.begin("u".to_owned());
        replayed.take(STATEMENT);
        assert!(replayed.does_without());
    }

    #[test]
    fn what_is_left_out_has_no_outcome_and_no_blame() {
        let mut replayed = Replayed::default();
        replayed.begin("t".to_owned());
        replayed.take(STATEMENT);
        replayed.called();
        replayed.executed();
        assert_eq!(replayed.next_name(), "t 2");
        assert!(!replayed.take(Part::Statement { is_skipped: true }));
        assert!(!replayed.take(Part::Outcome));
        assert!(replayed.take(Part::Other));
        assert_eq!((replayed.failed(), replayed.has_called()), (None, false));
        assert!(!replayed.tries_without_functions(true));
    }
}

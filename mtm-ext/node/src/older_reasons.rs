//! What release 1.5 has said of its troubles, for everybody to read. Its texts have values of rows in them, and reach a
//! newer node from its own files and from peers.

/// How the reason of a node whose rows differ begins, and how it ends.
pub const DIFFERS: [&str; 2] = [
    "its data differ from the other nodes'",
    "see this server's log for the value; repair the row here under application_name mtm_admin, then run \
     SELECT mtm.return_to_cluster() here",
];

/// That reason without the value; any other as it is.
#[must_use]
pub fn stored(why: &str) -> String {
    let [begin, end] = DIFFERS;
    match why.split_once(begin) {
        Some((before, _)) if !why.contains(" row for a value of ") && !why.contains(end) => {
            format!("{before}{begin}; {end}")
        }
        _ => why.to_owned(),
    }
}

/// A line of the health of a node with this status, without values and without the texts of errors.
#[must_use]
pub fn reported(status: &str, line: &str) -> String {
    let cut = |words: &str| {
        let (before, error) = line.split_once(&format!("{words}: "))?;
        (!error.starts_with("SQLSTATE ")).then(|| format!("{before}{words}; see that server's log"))
    };
    if line.starts_with(&format!("{status}: ")) {
        let shorter = [" committed", " that the others could prepare"].into_iter().find_map(cut);
        stored(shorter.as_deref().unwrap_or(line))
    } else {
        cut(" could not be compared")
            .filter(|_| line.starts_with("table "))
            .unwrap_or_else(|| line.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_left_out() {
        for line in [
            "disabled: its data differ from the other nodes'",
            "disabled: could not replay what node 1 committed",
            "disabled: it refused 9 transactions in a row that the others could prepare",
            "table t could not be compared",
        ] {
            let shown = reported("disabled", &format!("{line}: no row with (mail)=(ann@x)"));
            assert!(shown.starts_with(line) && !shown.contains("ann@"), "{shown}");
        }
    }

    #[test]
    fn newer_lines_and_users_names_stay() {
        for line in [
            "disabled: its data differ from the other nodes': table t has no row for a value of (id)",
            "disabled: could not replay what node 1 committed (SQLSTATE 23505); see this server's log",
            "table t could not be compared: SQLSTATE 22012, see this server's log",
            "prepared transactions are older than five minutes: x committed: y, z",
        ] {
            assert_eq!(reported("disabled", line), line);
        }
    }
}

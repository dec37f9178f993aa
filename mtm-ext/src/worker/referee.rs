//! The referee of a cluster with two data nodes: a table on another server, which says which of them
//! may go on alone. It is asked over one connection that is kept open, so that nobody has to wait for
//! one when a node is lost. Driven by `mtm-dmq-sender`, and waits for nothing by itself.

use crate::pg::conn::{Conn, ConnError};
use crate::pg::connecting::{Opening, Progress};
use crate::pg::waitset::{WaitSet, Watch};
use crate::pg::{proc, shmem};
use crate::requirements::SERVER;
use crate::{cluster, guc, health, identity, machine, report};
use core::sync::atomic::Ordering;
use mtm_core::{GenNum, Instant};
use mtm_generations::Input as Generation;

/// Pause between attempts to connect.
const RETRY_US: u64 = 1_000_000;
/// How long to wait for an answer when nothing is set, in seconds.
const ANSWER_S: u32 = 2;
/// How often to see whether the settings have changed.
const LOOK_US: u64 = 250_000;
/// How often to say again that both nodes are ONLINE: a late question may have come in between.
const CLEAN_US: u64 = 5_000_000;

/// Fails where anybody may have made functions of the referee's names, and where a superuser would call what an ordinary
/// role can replace. A namesake that makes the request ambiguous shows here, and not only when a node is lost.
const REQUIRE_REFEREE: &str = "DO $$ BEGIN \
    IF NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'referee') THEN \
    RAISE 'the database does not have the extension referee'; END IF; \
    IF current_setting('is_superuser')::bool AND EXISTS (SELECT FROM pg_extension e \
        JOIN pg_namespace n ON n.oid = e.extnamespace LEFT JOIN pg_proc p ON p.pronamespace = n.oid \
        JOIN pg_roles r ON r.oid IN (n.nspowner, p.proowner) WHERE e.extname = 'referee' AND NOT r.rolsuper) THEN \
    RAISE 'the extension referee belongs to an ordinary role: do not connect to it as a superuser'; END IF; \
    IF EXISTS (SELECT FROM pg_extension e JOIN pg_namespace n ON n.oid = e.extnamespace \
        JOIN pg_roles r ON r.oid = e.extowner \
        WHERE e.extname = 'referee' AND r.rolsuper AND NOT pg_has_role(n.nspowner, r.oid, 'MEMBER')) THEN \
    RAISE 'the schema of the extension referee belongs to an ordinary role: give it to the owner of the extension'; \
    END IF; \
    IF EXISTS (SELECT FROM pg_extension e JOIN pg_class c ON c.relnamespace = e.extnamespace, aclexplode(c.relacl) a \
        LEFT JOIN pg_roles r ON r.oid = a.grantee WHERE e.extname = 'referee' AND a.privilege_type = 'TRIGGER' \
        AND (r.oid IS NULL OR NOT pg_has_role(r.oid, c.relowner, 'MEMBER'))) THEN \
    RAISE 'other roles may put triggers on the tables of the extension referee: revoke that'; END IF; \
    IF EXISTS (SELECT FROM pg_extension e JOIN pg_class c ON c.relnamespace = e.extnamespace \
        JOIN pg_trigger t ON t.tgrelid = c.oid JOIN pg_proc p ON p.oid = t.tgfoid \
        WHERE e.extname = 'referee' \
        AND (t.tgisinternal OR t.tgqual IS NOT NULL OR NOT pg_has_role(p.proowner, c.relowner, 'MEMBER'))) THEN \
    RAISE 'the tables of the extension referee have triggers that may belong to other roles: drop them'; END IF; \
    PERFORM referee.request_grant(0, 0::bigint, ''::text, 0::bigint) WHERE false; END $$";

/// What tells the referee's database from others, whichever address leads to it; empty if the role may not ask.
const NAME: &str = "DO $$ BEGIN PERFORM set_config('mtm_node.referee', system_identifier::text || ' ' || oid::text, true) \
    FROM pg_control_system(), pg_database WHERE datname = current_database(); \
    EXCEPTION WHEN insufficient_privilege THEN END $$; SELECT current_setting('mtm_node.referee', true)";

/// What there is of the connection.
enum State {
    Down {
        until: Instant,
    },
    /// Asks who answers at this node's own address, before each connection while no peer knows this server.
    Verifying(Opening),
    Opening(Opening),
    Idle(Conn),
    Asked {
        conn: Conn,
        question: Question,
        refusal: Option<ConnError>,
        until: Instant,
    },
}

#[derive(Clone, Copy)]
enum Question {
    /// May this node go on alone in this generation?
    Grant(GenNum),
    /// Both nodes are ONLINE in this generation.
    Clean(GenNum),
}

/// This node's end of it.
pub struct Referee {
    /// Empty if there is none.
    conninfo: String,
    state: State,
    /// The last answer at this node's address was another server's.
    is_copy: bool,
    /// A question that waits for the connection, and until when.
    grant: Option<(GenNum, Instant)>,
    cleaned: (GenNum, Instant),
    look: Instant,
}

impl Default for Referee {
    fn default() -> Self {
        let start = Instant(0);
        Self {
            conninfo: String::new(),
            state: State::Down { until: start },
            is_copy: false,
            grant: None,
            cleaned: (GenNum(0), start),
            look: start,
        }
    }
}

fn answer_us() -> u64 {
    u64::from(guc::connect_timeout_s(ANSWER_S)) * 1_000_000
}

fn ask_own_address() -> Option<Opening> {
    let (own, name) =
        (shmem::conninfo(shmem::header().me()?), [("application_name", cluster::ADMIN)]);
    let deadline = proc::now().plus_us(answer_us());
    Opening::start(&own, &name, deadline, &format!("SELECT {SERVER}"), "").ok()
}

impl Referee {
    /// Does what can be done at this moment.
    pub fn turn(&mut self, set: &WaitSet) {
        let now = proc::now();
        if now >= self.look {
            self.look = now.plus_us(LOOK_US);
            self.follow_settings();
        }
        let header = shmem::header();
        let asked = GenNum(header.ask_referee.load(Ordering::Acquire));
        if asked != GenNum(0) {
            // What comes meanwhile is the question of a later campaign.
            let _ = header.ask_referee.compare_exchange(
                asked.0,
                0,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            self.grant = Some((asked, now.plus_us(answer_us())));
            if let State::Down { until } = &mut self.state {
                *until = now;
            }
        }
        if self.conninfo.is_empty() {
            return self.give_up();
        }
        if let Err(error) = self.advance(set) {
            // Everybody is shown the one. The other names host and role, and may quote the connection string.
            let shown = match error {
                ConnError::Connection(_) => "there is no connection; the server's log says why",
                ConnError::Server { ref message, .. } => message,
            };
            self.complain(shown, &error.to_string());
            self.state = State::Down { until: proc::now().plus_us(RETRY_US) };
            self.give_up();
        }
        if self.grant.is_some_and(|(_, until)| proc::now() >= until) {
            self.give_up();
        }
    }

    /// What to wait for.
    pub fn watch(&self) -> Option<Watch> {
        match &self.state {
            State::Down { .. } => None,
            State::Verifying(opening) | State::Opening(opening) => Some(opening.watch()),
            State::Idle(conn) | State::Asked { conn, .. } => Some(Watch::new(conn, true, false)),
        }
    }

    /// Microseconds after which there is something to do at the latest.
    pub fn due_us(&self) -> u64 {
        let now = proc::now();
        let state = match &self.state {
            _ if self.conninfo.is_empty() => u64::MAX,
            State::Down { until } | State::Asked { until, .. } => until.since(now),
            State::Verifying(opening) | State::Opening(opening) => opening.deadline().since(now),
            State::Idle(_) => u64::MAX,
        };
        state.min(self.look.since(now))
    }

    /// Whether there is a referee is the machine's business, too.
    fn follow_settings(&mut self) {
        let text = guc::REFEREE_CONNSTRING.get();
        let text = text.map(|text| text.to_string_lossy().trim().to_owned()).unwrap_or_default();
        if self.conninfo != text {
            self.conninfo = text;
            self.is_copy = false;
            shmem::header().referee.store(0, Ordering::Release);
            self.state = State::Down { until: Instant(0) };
            self.cleaned = (GenNum(0), Instant(0));
            health::note_referee("");
            shmem::header().refereed_out.store(0, Ordering::Release);
        }
        let has_referee = !self.conninfo.is_empty();
        machine::look(|node| {
            if node.membership().has_referee() != has_referee {
                node.set_referee(has_referee);
            }
        });
    }

    fn advance(&mut self, set: &WaitSet) -> Result<(), ConnError> {
        let now = proc::now();
        let down = State::Down { until: now.plus_us(RETRY_US) };
        self.state = match core::mem::replace(&mut self.state, down) {
            State::Down { until } if until > now => State::Down { until },
            State::Down { .. } | State::Verifying(_) if identity::is_admitted() => {
                State::Opening(self.open()?)
            }
            State::Down { .. } => self.verify(ask_own_address())?,
            State::Verifying(opening) => self.verify(Some(opening))?,
            State::Opening(opening) => match opening.poll()? {
                Progress::Waits(opening) => State::Opening(opening),
                Progress::Open(conn, name) => {
                    let name = name
                        .filter(|name| !name.is_empty())
                        .map_or(0, |name| identity::name_of(&name));
                    shmem::header().referee.store(name, Ordering::Release);
                    if health::note_referee("") {
                        pgrx::log!("multimaster: connected to the referee");
                    }
                    self.next(conn)?
                }
            },
            State::Idle(mut conn) => {
                if set.may_read(&conn) {
                    conn.consume()?;
                }
                self.next(conn)?
            }
            State::Asked { mut conn, question, mut refusal, until } => {
                if conn.is_answered(&mut refusal)? {
                    self.answered(question, refusal);
                    self.next(conn)?
                } else if now >= until {
                    return Err(ConnError::Connection("no answer in time".to_owned()));
                } else {
                    State::Asked { conn, question, refusal, until }
                }
            }
        };
        Ok(())
    }

    /// A snapshot of a node's disk would get the grant, and keep it from both real nodes. A node need not reach its own
    /// address: only another server's answer counts against it.
    fn verify(&mut self, opening: Option<Opening>) -> Result<State, ConnError> {
        match opening.and_then(|opening| opening.poll().ok()) {
            Some(Progress::Waits(opening)) => return Ok(State::Verifying(opening)),
            Some(Progress::Open(_, Some(server))) => match identity::is_own(&server) {
                Some(is_own) => self.is_copy = !is_own,
                None => return Ok(State::Down { until: proc::now().plus_us(LOOK_US) }),
            },
            _ => {}
        }
        if self.is_copy {
            let why = "it is not asked, since another server has answered at this node's address; if this is no copy, \
                       correct that and restart it";
            return Err(ConnError::Connection(why.to_owned()));
        }
        self.open().map(State::Opening)
    }

    fn open(&self) -> Result<Opening, ConnError> {
        // Otherwise a session that waits for a lock stays when this node has given up, and each try adds one.
        let options = ("options", "-c client_connection_check_interval=500");
        let name = [("application_name", "mtm_referee"), options];
        // Changes nothing, and shows that the functions are there and may be called.
        let first = format!("{REQUIRE_REFEREE}; {}; {NAME}", call(Question::Clean(GenNum(0))));
        let deadline = proc::now().plus_us(answer_us());
        Opening::start(&self.conninfo, &name, deadline, &first, "")
    }

    /// Asks what is to be asked next.
    fn next(&mut self, mut conn: Conn) -> Result<State, ConnError> {
        let now = proc::now();
        if self.grant.is_some()
            && let Some(why) = health::different_referees()
        {
            self.complain(&why, &why);
            self.give_up();
        }
        let clean = GenNum(shmem::header().clean_referee.load(Ordering::Acquire));
        let question = if let Some((num, _)) = self.grant {
            Question::Grant(num)
        } else if clean > self.cleaned.0 || (clean == self.cleaned.0 && now >= self.cleaned.1) {
            Question::Clean(clean)
        } else {
            return Ok(State::Idle(conn));
        };
        conn.send(&call(question))?;
        conn.flush()?;
        Ok(State::Asked { conn, question, refusal: None, until: now.plus_us(answer_us()) })
    }

    fn answered(&mut self, question: Question, refusal: Option<ConnError>) {
        let granted = refusal.is_none();
        match question {
            Question::Grant(num) => {
                if self.grant.is_some_and(|(asked, _)| asked == num) {
                    self.grant = None;
                }
                let refused = u32::from(!granted);
                shmem::header().refereed_out.store(refused, Ordering::Release);
                if granted {
                    health::note_referee("");
                    pgrx::log!("multimaster: the referee lets this node go on alone");
                }
                machine::generation(Generation::Referee { num, granted });
            }
            Question::Clean(num) => {
                let next = proc::now().plus_us(CLEAN_US);
                self.cleaned = (num, next);
                let alone = machine::look(|node| node.membership().may_go_on_alone());
                if granted && alone != Some(true) {
                    shmem::header().refereed_out.store(0, Ordering::Release);
                    health::note_referee("");
                }
            }
        }
        if let Some(refusal) = refusal {
            self.complain(&refusal.to_string(), &refusal.to_string());
        }
    }

    fn complain(&self, shown: &str, logged: &str) {
        if health::note_referee(&report::one_line(shown)) {
            pgrx::log!("multimaster: the referee: {}", report::one_line(logged));
        }
    }

    /// There is no answer to what the machine has asked.
    fn give_up(&mut self) {
        if let Some((num, _)) = self.grant.take() {
            shmem::header().refereed_out.store(1, Ordering::Release);
            machine::generation(Generation::Referee { num, granted: false });
        }
    }
}

/// All that goes into the text is numbers. With their exact types, no other function of that name fits better.
fn call(question: Question) -> String {
    let header = shmem::header();
    let cluster = header.cluster_id.load(Ordering::Relaxed);
    let me = header.my_id.load(Ordering::Relaxed);
    match question {
        Question::Grant(num) => {
            let last = machine::look(|node| node.membership().record().last_online_in);
            let last = last.unwrap_or_default();
            format!(
                "SELECT referee.request_grant({me}::int, {num}::bigint, '{cluster}'::pg_catalog.text, {last}::bigint)"
            )
        }
        Question::Clean(num) => {
            format!("SELECT referee.clean({num}::bigint, '{cluster}'::pg_catalog.text)")
        }
    }
}

//! What a transaction has granted and revoked is the same on all nodes, with its grantor.
//!
//! Where several of a user's roles could grant, each server takes the first by its own OIDs. So the origin says which
//! rights an object had before and after, and a peer where it had the same before takes the origin's.
//!
//! Servers may have had other rights on the database and on settings, and other members of roles, before they became nodes.
//! Of these, and of large objects, only the rights are compared that have changed on one of the two.

use super::acl;
use super::describe::{self, Identity, is_comparable};
use super::local_objects::is_here_only;
use super::local_statements::is_other_database;
use crate::pg::catalog::{Object, PAGES, database_name};
use crate::pg::parse::{bytes, c_text, elements, strings, tag};
use crate::pg::{rights, shmem};
use crate::rows::large_objects;
use crate::transaction::statement_hooks;
use core::sync::atomic::Ordering;
use mtm_logrep::changes::{Change, Deed};
use pgrx::pg_sys::{self, AclItem, AclMode, NodeTag, ObjectType, Oid};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// What rights are about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The replicated one.
    Database,
    Parameter(Vec<u8>),
    LargeObject(u32),
    /// Membership in this role.
    Role(u32),
    /// Class and OID of something that is compared as a whole.
    Object(u32, u32),
}

/// In a list of changes the kinds of these begin so. `rights` has the fields of the rights as they are, and `definition`
/// those of before, with zero bytes between them, behind the owner's name if the transaction has written the row.
const PREFIX: &[u8] = b"rights on ";
const DATABASE: &[u8] = b"database";
const PARAMETER: &[u8] = b"parameter";
const LARGE_OBJECT: &[u8] = b"large object";
const ROLE: &[u8] = b"role";

/// No role can have these names. Servers may call the owner of the database differently, and their first superuser.
const OWNER: &[u8] = b"none";
const PUBLIC: &[u8] = b"public";

thread_local! {
    /// Which transaction has looked, and what it has found before its first statement about each.
    static BEFORE: RefCell<(u32, BTreeMap<Subject, Rights>)> = RefCell::default();
}

struct Rights {
    owner: Oid,
    items: Vec<AclItem>,
    /// See [`acl::Acl`].
    is_held: bool,
}

impl Rights {
    /// Grantee, grantor and bits of each.
    fn fields(&self) -> Vec<Vec<u8>> {
        let name = |role: Oid| match role {
            pg_sys::InvalidOid => PUBLIC.to_vec(),
            _ if role == self.owner => OWNER.to_vec(),
            _ => describe::role(role.into()),
        };
        let each = |item: &AclItem| {
            [name(item.ai_grantee), name(item.ai_grantor), item.ai_privs.to_string().into_bytes()]
        };
        self.items.iter().flat_map(each).collect()
    }
}

/// Grantee and grantor.
type Parties<'a> = (&'a [u8], &'a [u8]);
/// These and the bits of one right.
type Right<'a> = (Parties<'a>, AclMode);

fn each(fields: &[Vec<u8>]) -> impl Iterator<Item = Right<'_>> {
    let bits = |text: &[u8]| str::from_utf8(text).ok()?.parse().ok();
    let all = fields.as_chunks::<3>().0.iter();
    all.map(move |[to, by, what]| ((&to[..], &by[..]), bits(what).unwrap_or(0)))
}

/// What a node says of one subject.
#[derive(Default)]
struct Course {
    /// The owner, if the transaction holds the row.
    held_for: Vec<u8>,
    before: Vec<Vec<u8>>,
    after: Vec<Vec<u8>>,
}

impl Course {
    fn new(before: &Rights, after: &Rights) -> Self {
        let held_for = if after.is_held { describe::role(after.owner.into()) } else { Vec::new() };
        Self { held_for, before: before.fields(), after: after.fields() }
    }

    fn of(change: &Change) -> Self {
        let mut fields = change.definition.split(|byte| *byte == 0).map(<[u8]>::to_vec);
        let held_for = fields.next().unwrap_or_default();
        Self {
            held_for,
            before: fields.collect(),
            after: change.rights.clone().unwrap_or_default(),
        }
    }

    fn into_change(mut self, Identity { kind, name }: Identity) -> Change {
        self.before.insert(0, self.held_for);
        let (kind, definition) = ([PREFIX, &kind].concat(), self.before.join(&0));
        Change { kind, identity: name, deed: Deed::Altered, definition, rights: Some(self.after) }
    }

    fn states(&self) -> [BTreeMap<Parties<'_>, AclMode>; 2] {
        [&self.before, &self.after].map(|fields| each(fields).collect())
    }

    /// Whether the same statements on the same rights have had another outcome here.
    fn has_strayed_from(&self, there: &Self) -> bool {
        let ([before, after], [their_before, their_after]) = (self.states(), there.states());
        !self.held_for.is_empty()
            && self.held_for == there.held_for
            && before == their_before
            && after != their_after
    }

    /// Grantee and grantor of a right that has changed on one of both nodes, and is not the same now.
    fn difference<'a>(&'a self, there: &'a Self) -> Option<Parties<'a>> {
        let ([a, b], [c, d]) = (self.states(), there.states());
        let states = [a, b, c, d];
        states.iter().flat_map(BTreeMap::keys).copied().find(|key| {
            let [before, after, their_before, their_after] =
                states.each_ref().map(|state| state.get(key).copied().unwrap_or(0));
            (after ^ their_after) & ((before ^ after) | (their_before ^ their_after)) != 0
        })
    }
}

fn replicated_database() -> Oid {
    shmem::header().database.load(Ordering::Relaxed).into()
}

impl Subject {
    /// The object whose row has the rights.
    fn object(&self) -> Option<(Oid, Oid)> {
        match self {
            Self::Database => Some((pg_sys::DatabaseRelationId, replicated_database())),
            Self::Parameter(name) => {
                let row = acl::parameters().into_iter().find(|(known, _)| known == name);
                row.map(|(_, oid)| (acl::PARAMETERS, oid))
            }
            Self::LargeObject(oid) => Some((PAGES, (*oid).into())),
            Self::Role(_) => None,
            Self::Object(class, oid) => Some(((*class).into(), (*oid).into())),
        }
    }

    /// `None` if it is gone, or on this node only.
    fn read(&self) -> Option<Rights> {
        let found = self.object().and_then(|(class, oid)| acl::read(class, oid));
        let rowless = |items| Rights { owner: acl::FIRST_SUPERUSER, items, is_held: false };
        let kind = match self {
            Self::Database => Some(ObjectType::OBJECT_DATABASE),
            Self::Parameter(_) if found.is_none() => {
                return Some(rowless(acl::default(
                    ObjectType::OBJECT_PARAMETER_ACL,
                    acl::FIRST_SUPERUSER,
                )));
            }
            Self::Parameter(_) => Some(ObjectType::OBJECT_PARAMETER_ACL),
            Self::LargeObject(oid) if large_objects::stays_here((*oid).into()) => return None,
            Self::LargeObject(_) => Some(ObjectType::OBJECT_LARGEOBJECT),
            Self::Role(role) => {
                let item = |one: acl::Membership| AclItem {
                    ai_grantee: one.member,
                    ai_grantor: one.grantor,
                    ai_privs: one.options,
                };
                return Some(rowless(
                    acl::memberships(Some((*role).into())).into_iter().map(item).collect(),
                ));
            }
            // Until something is granted, nobody grants but the owner.
            Self::Object(..) => None,
        };
        let acl::Acl { owner, items, is_held } = found?;
        let items = items.or_else(|| Some(acl::default(kind?, owner)))?;
        Some(Rights { owner, items, is_held })
    }

    fn identity(&self) -> Option<Identity> {
        let (kind, name) = match self {
            Self::Database => (DATABASE, database_name(replicated_database())),
            Self::Parameter(name) => (PARAMETER, name.clone()),
            Self::LargeObject(oid) => (LARGE_OBJECT, oid.to_string().into_bytes()),
            Self::Role(role) => (ROLE, describe::role(Oid::from(*role).into())),
            Self::Object(..) => {
                let (class, oid) = self.object()?;
                return describe::identity(Object { class, oid, column: 0 })
                    .filter(|_| !is_here_only(class, oid));
            }
        };
        (!name.is_empty()).then(|| Identity { kind: kind.to_vec(), name })
    }

    /// The one that has this name here. `None` for what is compared as a whole.
    fn named(kind: &[u8], name: &[u8]) -> Option<Self> {
        match kind {
            DATABASE => Some(Self::Database),
            PARAMETER => Some(Self::Parameter(name.to_vec())),
            LARGE_OBJECT => str::from_utf8(name).ok()?.parse().ok().map(Self::LargeObject),
            ROLE => Some(Self::Role(role(name).to_u32())),
            _ => None,
        }
    }

    /// Gives it these rights, if all their roles are here.
    fn set(&self, owner: Oid, fields: &[Vec<u8>]) {
        let find = |name: &[u8]| match name {
            PUBLIC => Some(pg_sys::InvalidOid),
            OWNER => Some(owner),
            _ => Some(role(name)).filter(|role| *role != pg_sys::InvalidOid),
        };
        let item = |((to, by), ai_privs): Right<'_>| {
            Some(AclItem { ai_grantee: find(to)?, ai_grantor: find(by)?, ai_privs })
        };
        let items: Option<Vec<AclItem>> = each(fields).map(item).collect();
        if let Some(((class, oid), items)) = self.object().zip(items) {
            // SAFETY: that is an array of rights.
            unsafe { acl::write(class, oid, Some(acl::array(&items))) };
        }
    }
}

/// 0 if there is none of this name.
fn role(name: &[u8]) -> Oid {
    let name = c_text(name);
    // SAFETY: a cache look-up.
    unsafe { pg_sys::get_role_oid(name.as_ptr(), true) }
}

type Targets<'a> = &'a dyn Fn() -> Vec<(Oid, Oid)>;

/// Before a statement that the peers execute, here or there: notes the rights that it may change. `targets` finds the
/// objects of a GRANT that are in this database.
///
/// # Safety
/// `stmt` is a utility statement that is about to run.
pub(super) unsafe fn watch(stmt: *const pg_sys::Node, targets: Targets<'_>) {
    // SAFETY: the caller's promise.
    let subjects = unsafe { subjects(stmt, targets) };
    if subjects.is_empty() {
        return;
    }
    look_anew();
    let (by, mut before) = (statement_hooks::transaction(), Vec::new());
    for subject in subjects {
        if BEFORE.with_borrow(|(of, known)| *of != by || !known.contains_key(&subject)) {
            before.extend(subject.read().map(|rights| (subject, rights)));
        }
    }
    BEFORE.with_borrow_mut(|(of, known)| {
        if core::mem::replace(of, by) != by {
            known.clear();
        }
        known.extend(before);
    });
}

fn look_anew() {
    // SAFETY: between two commands of a transaction: its own changes and others' are read as of now.
    unsafe {
        pg_sys::CommandCounterIncrement();
        pg_sys::AcceptInvalidationMessages();
    }
}

/// # Safety
/// As [`watch`].
unsafe fn subjects(stmt: *const pg_sys::Node, targets: Targets<'_>) -> Vec<Subject> {
    // SAFETY: each arm reads the node as what its tag says, and its lists as the parser made them; look-ups that give 0 for
    // what is missing.
    unsafe {
        let roles = |list| {
            let all = elements::<pg_sys::RoleSpec>(list).into_iter();
            all.map(|role| pg_sys::get_rolespec_oid(role, true))
        };
        let option = |list, name: &[u8]| {
            elements::<pg_sys::DefElem>(list).into_iter().find(|one| bytes((**one).defname) == name)
        };
        let of_role = |role: Oid| Subject::Role(role.to_u32());
        match tag(stmt) {
            NodeTag::T_GrantStmt => granted(stmt.cast(), targets),
            NodeTag::T_GrantRoleStmt => {
                let named = elements::<pg_sys::AccessPriv>(
                    (*stmt.cast::<pg_sys::GrantRoleStmt>()).granted_roles,
                );
                named.into_iter().map(|one| of_role(role(&bytes((*one).priv_name)))).collect()
            }
            NodeTag::T_AlterRoleStmt => {
                let alter = &*stmt.cast::<pg_sys::AlterRoleStmt>();
                let group = option(alter.options, b"rolemembers")
                    .map(|_| pg_sys::get_rolespec_oid(alter.role, true));
                group.into_iter().map(of_role).collect()
            }
            NodeTag::T_CreateRoleStmt => {
                let groups = option((*stmt.cast::<pg_sys::CreateRoleStmt>()).options, b"addroleto");
                groups
                    .into_iter()
                    .flat_map(|groups| roles((*groups).arg.cast()))
                    .map(of_role)
                    .collect()
            }
            NodeTag::T_DropOwnedStmt => {
                let dropped: Vec<Oid> =
                    roles((*stmt.cast::<pg_sys::DropOwnedStmt>()).roles).collect();
                let given =
                    acl::memberships(None).into_iter().filter(|one| dropped.contains(&one.grantor));
                let parameters =
                    acl::parameters().into_iter().map(|(name, _)| Subject::Parameter(name));
                given
                    .map(|one| of_role(one.role))
                    .chain(parameters)
                    .chain([Subject::Database])
                    .collect()
            }
            _ => Vec::new(),
        }
    }
}

/// # Safety
/// `stmt` is a GRANT or REVOKE that is about to run.
unsafe fn granted(stmt: *const pg_sys::GrantStmt, targets: Targets<'_>) -> Vec<Subject> {
    // SAFETY: the caller's promise; the parser made the objects for their kind, and converted names are copies.
    unsafe {
        let objects = (*stmt).objects;
        match (*stmt).objtype {
            ObjectType::OBJECT_DATABASE => {
                let is_named = strings(objects).iter().any(|name| !is_other_database(name));
                is_named.then_some(Subject::Database).into_iter().collect()
            }
            ObjectType::OBJECT_PARAMETER_ACL => {
                let known_as = |name: &Vec<u8>| {
                    let name = c_text(name);
                    bytes(pg_sys::convert_GUC_name_for_parameter_acl(name.as_ptr()))
                };
                strings(objects).iter().map(known_as).map(Subject::Parameter).collect()
            }
            ObjectType::OBJECT_LARGEOBJECT => {
                let numbers = elements::<pg_sys::Node>(objects).into_iter();
                numbers
                    .map(|number| Subject::LargeObject(pg_sys::oidparse(number).to_u32()))
                    .collect()
            }
            // Superusers and owners have no choice.
            _ if pg_sys::superuser() => Vec::new(),
            _ => {
                let user = rights::User::current().role();
                let mut all = targets();
                all.retain(|(class, oid)| {
                    is_comparable(*class)
                        && acl::read(*class, *oid).is_some_and(|acl| acl.owner != user)
                });
                all.into_iter()
                    .map(|(class, oid)| Subject::Object(class.to_u32(), oid.to_u32()))
                    .collect()
            }
        }
    }
}

/// Whether this transaction has given such a statement.
pub(super) fn is_watching() -> bool {
    BEFORE.with_borrow(|(of, known)| !known.is_empty() && *of == statement_hooks::transaction())
}

fn take_before() -> BTreeMap<Subject, Rights> {
    if !is_watching() {
        return BTreeMap::new();
    }
    look_anew();
    BEFORE.take().1
}

/// On the origin, at the end of a transaction: its part of the list of changes.
pub(super) fn take() -> Vec<Change> {
    let change = |(subject, before): (Subject, Rights)| {
        let course = Course::new(&before, &subject.read()?);
        // Most roles have no members that count.
        let is_nothing = matches!(subject, Subject::Role(_))
            && course.before.is_empty()
            && course.after.is_empty();
        Some(course.into_change(subject.identity().filter(|_| !is_nothing)?))
    };
    take_before().into_iter().filter_map(change).collect()
}

/// Whether this is of that part.
pub(super) fn is_of_rights(change: &Change) -> bool {
    change.kind.starts_with(PREFIX)
}

/// Whether it says that rights have changed.
pub(super) fn has_changed(change: &Change) -> bool {
    let course = Course::of(change);
    course.before != course.after
}

/// On a peer that has executed the statements: follows the origin where that is safe. Returns the first subject on which
/// a difference is left, and which.
pub(super) fn follow(theirs: &[Change]) -> Option<(String, String)> {
    let named = |(subject, before): (Subject, Rights)| {
        let Identity { kind, name } = subject.identity()?;
        Some(((kind, name), (subject, before)))
    };
    let mut watched: BTreeMap<_, _> = take_before().into_iter().filter_map(named).collect();
    let mut first = None;
    for change in theirs {
        let (kind, name) = (change.kind.strip_prefix(PREFIX).unwrap_or_default(), &change.identity);
        let (subject, before) = match watched.remove(&(kind.to_vec(), name.clone())) {
            Some((subject, before)) => (subject, Some(before)),
            None => match Subject::named(kind, name) {
                Some(subject) => (subject, None),
                None => continue,
            },
        };
        let look = || {
            subject.read().map_or_else(Default::default, |after| {
                (after.owner, Course::new(before.as_ref().unwrap_or(&after), &after))
            })
        };
        let (there, (owner, mut here)) = (Course::of(change), look());
        if here.has_strayed_from(&there) {
            subject.set(owner, &there.after);
            here = look().1;
        }
        if !matches!(subject, Subject::Object(..)) && first.is_none() {
            first = here.difference(&there).map(|right| words(change, right));
        }
    }
    first
}

fn words(change: &Change, (to, by): (&[u8], &[u8])) -> (String, String) {
    let role = |name: &[u8]| match name {
        OWNER => "the owner".to_owned(),
        PUBLIC => "PUBLIC".to_owned(),
        _ => format!("role \"{}\"", String::from_utf8_lossy(name)),
    };
    let [kind, name] = [&change.kind, &change.identity].map(|text| String::from_utf8_lossy(text));
    let (to, by) = (role(to), role(by));
    (
        format!("{kind} {name}"),
        format!("What {to} has from {by} is not the same here as where the statement was given."),
    )
}

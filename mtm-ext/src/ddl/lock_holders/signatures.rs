//! Functions by their names and the types of their arguments, which are the same on all nodes.

use crate::pg::parse::{bytes, c_text, elements};
use pgrx::pg_sys::{self, FunctionParameterMode, Oid};

/// What a CREATE FUNCTION calls its function.
pub(super) struct Signature {
    pub(super) schema: Oid,
    pub(super) name: Vec<u8>,
    pub(super) arguments: Vec<Oid>,
}

impl Signature {
    /// `None` with `%TYPE`: the server tells the client each time that it looks one up.
    ///
    /// # Safety
    /// A statement of the parser, inside a transaction.
    pub(super) unsafe fn of(create: &pg_sys::CreateFunctionStmt) -> Option<Self> {
        const RESULTS: [FunctionParameterMode::Type; 2] =
            [FunctionParameterMode::FUNC_PARAM_OUT, FunctionParameterMode::FUNC_PARAM_TABLE];
        // SAFETY: the caller's promise; the server finds schema and types in the same way. Without modifiers no function of
        // a type is called.
        unsafe {
            let mut name = core::ptr::null_mut();
            let schema = pg_sys::QualifiedNameGetCreationNamespace(create.funcname, &raw mut name);
            let find = |one: *mut pg_sys::FunctionParameter| {
                let of = pg_sys::TypeName { typmods: core::ptr::null_mut(), ..*(*one).argType };
                (!of.pct_type)
                    .then(|| pg_sys::LookupTypeNameOid(core::ptr::null_mut(), &raw const of, true))
            };
            let all = elements::<pg_sys::FunctionParameter>(create.parameters).into_iter();
            let given = all.filter(|one| !RESULTS.contains(&(**one).mode));
            Some(Self {
                schema,
                name: bytes(name),
                arguments: given.map(find).collect::<Option<_>>()?,
            })
        }
    }

    /// The function that has it, or 0.
    pub(super) fn find(&self) -> Oid {
        let (cache, name) =
            (pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as i32, c_text(&self.name));
        // SAFETY: the keys of that cache, inside a transaction.
        unsafe {
            let types =
                pg_sys::buildoidvector(self.arguments.as_ptr(), self.arguments.len() as i32);
            let column = pg_sys::Anum_pg_proc_oid as i16;
            pg_sys::GetSysCacheOid(
                cache,
                column,
                name.as_ptr().into(),
                types.into(),
                self.schema.into(),
                0.into(),
            )
        }
    }
}

/// The types of a function's arguments; `None` if it is gone.
pub(super) fn of_function(function: Oid) -> Option<Vec<Oid>> {
    // SAFETY: a cache look-up, released here; a row of pg_proc has this layout, and so many types.
    unsafe {
        let row =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as i32, function.into());
        if row.is_null() {
            return None;
        }
        let form = &*pg_sys::GETSTRUCT(row).cast::<pg_sys::FormData_pg_proc>();
        let types = form.proargtypes.values.as_slice(form.pronargs.unsigned_abs().into()).to_vec();
        pg_sys::ReleaseSysCache(row);
        Some(types)
    }
}

/// The same of an operator, with 0 for one that it lacks.
pub(super) fn of_operator(operator: Oid) -> Option<Vec<Oid>> {
    // SAFETY: a cache look-up, released here; a row of pg_operator has this layout.
    unsafe {
        let row =
            pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::OPEROID as i32, operator.into());
        let form = &*pg_sys::GETSTRUCT(row.as_mut()?).cast::<pg_sys::FormData_pg_operator>();
        let types = vec![form.oprleft, form.oprright];
        pg_sys::ReleaseSysCache(row);
        Some(types)
    }
}

/// The functions of all schemas that have this name.
pub(super) fn functions_called(name: &core::ffi::CStr) -> Vec<Oid> {
    let (cache, none) =
        (pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as i32, pg_sys::Datum::from(0));
    // SAFETY: the first key of that cache. The list has so many rows, which begin with their OID, and is released here.
    unsafe {
        let list = pg_sys::SearchSysCacheList(cache, 1, name.as_ptr().into(), none, none);
        let rows = (*list).members.as_slice((*list).n_members.unsigned_abs() as usize).iter();
        let found =
            rows.map(|row| *pg_sys::GETSTRUCT(&raw mut (**row).tuple).cast::<Oid>()).collect();
        pg_sys::ReleaseCatCacheList(list);
        found
    }
}

/// A text that is no other object's name.
pub(super) fn text(name: &[u8], arguments: &[Oid]) -> Vec<u8> {
    let how = (pg_sys::FORMAT_TYPE_FORCE_QUALIFY | pg_sys::FORMAT_TYPE_ALLOW_INVALID) as u16;
    // SAFETY: a cache look-up that gives a text also for what is missing.
    let types =
        arguments.iter().map(|of| unsafe { bytes(pg_sys::format_type_extended(*of, -1, how)) });
    [name, b"\0", &types.collect::<Vec<_>>().join(&0)].concat()
}

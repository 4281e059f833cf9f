//! The role that an operation needs is the type of its second argument.

use std::ops::Deref;

use darner_api::users::UserRole;

use super::Api;
use super::problem::Problem;
use crate::users::credentials::ApiCaller;

pub type Viewer = Authorized<{ UserRole::Viewer as usize }>;
pub(crate) type Operator = Authorized<{ UserRole::Operator as usize }>;
pub(crate) type Admin = Authorized<{ UserRole::Admin as usize }>;

/// A caller with at least the role `UserRole::ALL[ROLE]`. The only constructor checks that.
#[derive(Debug, Clone)]
pub struct Authorized<const ROLE: usize>(ApiCaller);

impl<const ROLE: usize> Authorized<ROLE> {
    pub fn new(caller: &ApiCaller) -> Result<Self, Problem> {
        check_role(caller, UserRole::ALL[ROLE])?;
        Ok(Self(caller.clone()))
    }
}

impl<const ROLE: usize> Deref for Authorized<ROLE> {
    type Target = ApiCaller;

    fn deref(&self) -> &ApiCaller {
        &self.0
    }
}

pub fn check_role(caller: &ApiCaller, needs: UserRole) -> Result<(), Problem> {
    if caller.role >= needs {
        return Ok(());
    }
    let (has, needs) = (caller.role.as_str(), needs.as_str());
    let why = format!("this needs the role {needs}; yours here is {has}");
    Err(Problem::forbidden(why))
}

/// Reads the role from an operation's signature. With it, a route refuses a caller before it parses
/// the request, and a page hides a button.
pub const fn role_of<Arguments, O: Operation<Arguments>>(_: O) -> UserRole {
    O::ROLE
}

/// A function of the [`Api`], an [`Authorized`] caller and up to two more arguments.
pub trait Operation<Arguments>: Copy {
    const ROLE: UserRole;
}

macro_rules! operation_with {
    ($($argument:ident),*) => {
        impl<F, R, $($argument,)* const ROLE: usize> Operation<(Authorized<ROLE>, $($argument),*)> for F
        where
            F: Copy + Fn(&'static Api, Authorized<ROLE>, $($argument),*) -> R,
        {
            const ROLE: UserRole = UserRole::ALL[ROLE];
        }
    };
}
operation_with!();
operation_with!(A);
operation_with!(A, B);

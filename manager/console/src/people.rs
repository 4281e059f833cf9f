//! Accounts.

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use darner_api::users::{Account, ChangedUser, NewUser, UserQuery, UserRole};
use darner_manager::operations::named::ResourceChange;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use maud::html;

use super::confirm::confirm_button;
use super::form::{ConsoleForm, FormField};
use super::gate::SubmittedForm;
use super::layout::{ConsolePage, PageResult, PageVisit, action, see_other};
use super::search::{Filter, ListQuery};
use super::table::ConsoleTable;
use super::text;

const FILTERS: &[Filter] = &[Filter::one_of(
    "role",
    "Role",
    &["viewer", "operator", "admin"],
)];

pub(super) async fn list(
    State(api): State<Api>,
    visit: PageVisit,
    listing: ListQuery<UserQuery>,
) -> PageResult {
    let read = |query| async { operations::people::list(&api, visit.authorized()?, query).await };
    let table = ConsoleTable::<Account>::new("Accounts")
        .column(
            "Name",
            |it| html! { a href={ "/users/" (it.name) } { (it.name) } },
        )
        .sorted(|it| it.name.to_string())
        .text("Role", |it| it.role.as_str())
        .time("Created", |it| it.created_ms.unsigned_abs());
    let users = listing.load(&table, read).await?;
    Ok(visit.page(&ConsolePage {
        title: "Users".to_owned(),
        actions: action("/new/user", "Create an account"),
        filters: listing.filters(FILTERS),
        main: listing.draw(&table, &users, &html! { "No account has this role." }),
        ..ConsolePage::default()
    }))
}

fn role(chosen: UserRole) -> FormField {
    let roles = UserRole::ALL.map(|role| (role.as_str(), role.as_str()));
    FormField::choice("role", "Role", roles)
        .value(chosen.as_str())
        .hint("viewers see everything but private images; operators also start jobs; admins may do everything")
}

fn password(label: &'static str) -> FormField {
    FormField::new_password("password", label)
        .max_length(256)
        .hint("at least 12 characters")
}

fn create_page(visit: &PageVisit, submitted: &SubmittedForm) -> ConsolePage {
    let form = ConsoleForm::new("/users", "Create the account").with([
        FormField::text("name", "Name").required().max_length(64),
        role(UserRole::Viewer),
        password("First password").required(),
    ]);
    ConsolePage {
        title: "Create an account".to_owned(),
        main: form.show(visit, submitted),
        ..ConsolePage::default()
    }
}

pub(super) async fn new(visit: PageVisit) -> Response {
    visit.page(&create_page(&visit, &SubmittedForm::default()))
}

pub(super) async fn create(
    State(api): State<Api>,
    visit: PageVisit,
    Extension(submitted): Extension<SubmittedForm>,
) -> Response {
    let created = async {
        let new = NewUser {
            name: submitted.parse("name")?,
            role: submitted.parse("role")?,
            password: submitted.raw("password"),
        };
        operations::people::create(&api, visit.authorized()?, new).await
    };
    match created.await {
        Ok(_) => see_other("/users"),
        Err(problem) => visit.rejected(&problem, create_page(&visit, &submitted)),
    }
}

async fn page_of(
    api: &Api,
    visit: &PageVisit,
    name: &str,
    submitted: &SubmittedForm,
) -> Result<ConsolePage, Problem> {
    let user = operations::people::show(api, visit.authorized()?, name.to_owned()).await?;
    let form = ConsoleForm::editing(format!("/users/{name}"))
        .with([role(user.role), password("New password")]);
    Ok(ConsolePage {
        title: name.to_owned(),
        actions: confirm_button(visit, &format!("/users/{name}/remove"), "Remove", name),
        main: html! {
            p { "Created " (text::time(user.created_ms.unsigned_abs())) ". A change ends the sessions of this account." }
            (form.show(visit, submitted))
        },
        ..ConsolePage::default()
    })
}

pub(super) async fn show(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
) -> PageResult {
    let page = page_of(&api, &visit, &name, &SubmittedForm::default()).await?;
    Ok(visit.page(&page))
}

pub(super) async fn change(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
    Extension(submitted): Extension<SubmittedForm>,
) -> PageResult {
    let changed = async {
        let change = ResourceChange::in_path(&visit.caller, &name, None)?;
        let has_new_role = role(UserRole::Viewer).is_changed(&submitted);
        let wanted = ChangedUser {
            role: has_new_role.then(|| submitted.parse("role")).transpose()?,
            password: Some(submitted.raw("password")).filter(|password| !password.is_empty()),
        };
        // Even an empty change would end the account's sessions.
        if wanted.role.is_some() || wanted.password.is_some() {
            operations::people::change(&api, visit.authorized()?, change, wanted).await?;
        } else {
            // The account may be gone.
            page_of(&api, &visit, &name, &submitted).await?;
        }
        Ok::<_, Problem>(())
    };
    let Err(problem) = changed.await else {
        return Ok(see_other("/users"));
    };
    match page_of(&api, &visit, &name, &submitted).await {
        Ok(page) => Ok(visit.rejected(&problem, page)),
        Err(_) => Err(problem),
    }
}

pub(super) async fn remove(
    State(api): State<Api>,
    visit: PageVisit,
    Path(name): Path<String>,
) -> PageResult {
    let change = ResourceChange::in_path(&visit.caller, &name, None)?;
    operations::people::remove(&api, visit.authorized()?, change).await?;
    Ok(see_other("/users"))
}

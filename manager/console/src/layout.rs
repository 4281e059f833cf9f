//! The frame of all pages, and the two ways in which a page is served: as a document or as an event
//! stream.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use darner_api::users::UserRole;
use darner_manager::operations::Api;
use darner_manager::operations::live::{LiveState, PAGE_EVENT};
use darner_manager::operations::problem::Problem;
use darner_manager::operations::roles::{Authorized, Operation, role_of};
use darner_manager::users::credentials::{ApiCaller, ApiCredential};
use futures_util::future::BoxFuture;
use maud::{DOCTYPE, Html, html};

use super::icons::Icon;
use super::menu;
use super::search::ListQuery;

/// Number of items on one page of a list.
pub(super) const ROWS: usize = 100;

/// [The gate](super::gate) shows the problem as a page.
pub(super) type PageResult = Result<Response, Problem>;

/// Renders a page, with or without the filters of its list. Boxed, so that serving it is compiled
/// once for all pages.
type RenderPage = Box<dyn FnMut(Api, PageVisit, bool) -> RenderedPage + Send>;
type RenderedPage = BoxFuture<'static, Result<ConsolePage, Problem>>;

#[derive(Debug, Default)]
pub(super) struct ConsolePage {
    pub(super) title: String,
    /// Beside the title: links to pages that create something.
    pub(super) actions: Html,
    /// Above the main part: the filters of a list.
    pub(super) filters: Html,
    /// The main part; on live pages it is replaced by updates.
    pub(super) main: Html,
    /// Forms below the main part. Updates do not replace them, so that users can fill them in.
    pub(super) forms: Html,
}

/// A visit to a page: the caller and the kind of request.
#[derive(Debug, Clone)]
pub(super) struct PageVisit {
    pub(super) caller: ApiCaller,
    /// The path of the current tab, or else of the current entry in the menu.
    pub(super) at: &'static str,
    is_stream: bool,
}

impl<S: Sync> FromRequestParts<S> for PageVisit {
    type Rejection = Problem;

    /// The gate has made it, unless the page is public.
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        parts.extensions.remove().ok_or_else(Problem::unauthorized)
    }
}

impl PageVisit {
    pub(super) fn new(caller: ApiCaller, at: &'static str, headers: &HeaderMap) -> Self {
        let accept = headers.get(header::ACCEPT);
        let accept = accept.and_then(|accept| accept.to_str().ok());
        let is_stream = accept.is_some_and(|accept| accept.contains("text/event-stream"));
        Self {
            caller,
            at,
            is_stream,
        }
    }

    /// The caller as the argument of an operation.
    pub(super) fn authorized<const ROLE: usize>(&self) -> Result<Authorized<ROLE>, Problem> {
        Authorized::new(&self.caller)
    }

    /// Whether the caller has the role for an operation.
    pub(super) fn may<A>(&self, operation: impl Operation<A>) -> bool {
        self.has_role(role_of(operation))
    }

    pub(super) fn has_role(&self, role: UserRole) -> bool {
        self.caller.role >= role
    }

    /// The hidden field with the session's CSRF token, for every form.
    pub(super) fn csrf(&self) -> Html {
        match &self.caller.by {
            ApiCredential::Session { csrf } => {
                html! { input type="hidden" name="csrf" value=(csrf); }
            }
            ApiCredential::Token(_) | ApiCredential::LocalSocket => html! {},
        }
    }

    pub(super) fn page(&self, page: &ConsolePage) -> Response {
        document(Some(self), page, false, StatusCode::OK)
    }

    /// Serves the result of a submitted form, if it is more than a redirect.
    pub(super) fn form_result(&self, page: &ConsolePage) -> Response {
        document(Some(self), page, false, StatusCode::CREATED)
    }

    /// Serves the page of a form again, with what was typed, and why it was rejected.
    pub(super) fn rejected(&self, problem: &Problem, page: ConsolePage) -> Response {
        let main = html! {
            p role="alert" { (problem.detail()) }
            (page.main)
        };
        let page = ConsolePage { main, ..page };
        document(Some(self), &page, false, problem.status())
    }

    /// Serves a live page: calls `render` with `of` again and again.
    pub(super) fn live<W, F>(
        self,
        api: &Api,
        of: W,
        mut render: impl FnMut(Api, PageVisit, W) -> F + Send + 'static,
    ) -> BoxFuture<'_, PageResult>
    where
        W: Clone + Send + 'static,
        F: Future<Output = Result<ConsolePage, Problem>> + Send + 'static,
    {
        let render: RenderPage =
            Box::new(move |api, visit, _| Box::pin(render(api, visit, of.clone())));
        Box::pin(self.serve_live(api, render))
    }

    /// Serves a live page of a list.
    pub(super) fn search<Q, F>(
        self,
        api: &Api,
        listing: ListQuery<Q>,
        render: impl FnMut(Api, PageVisit, ListQuery<Q>) -> F + Send + 'static,
    ) -> BoxFuture<'_, PageResult>
    where
        Q: Clone + Send + 'static,
        F: Future<Output = Result<ConsolePage, Problem>> + Send + 'static,
    {
        self.list(api, listing, true, render)
    }

    /// Serves a list, which only `is_live` offers as an event stream. A wrong filter comes back in
    /// its form.
    pub(super) fn list<Q, F>(
        self,
        api: &Api,
        listing: ListQuery<Q>,
        is_live: bool,
        mut render: impl FnMut(Api, PageVisit, ListQuery<Q>) -> F + Send + 'static,
    ) -> BoxFuture<'_, PageResult>
    where
        Q: Clone + Send + 'static,
        F: Future<Output = Result<ConsolePage, Problem>> + Send + 'static,
    {
        let render: RenderPage = Box::new(move |api, visit, has_filters| {
            let listing = if has_filters {
                listing.clone()
            } else {
                listing.clone().without_filters()
            };
            Box::pin(render(api, visit, listing))
        });
        Box::pin(self.serve_list(api, is_live, render))
    }

    async fn serve_live(self, api: &Api, mut render: RenderPage) -> PageResult {
        if !self.is_stream {
            let page = render(api.clone(), self.clone(), true).await?;
            return Ok(document(Some(&self), &page, true, StatusCode::OK));
        }
        let (api, streams) = (api.clone(), &api.streams);
        let render_main = move || {
            let rendered = render(api.clone(), self.clone(), true);
            async move {
                Ok(LiveState::of(
                    PAGE_EVENT,
                    rendered.await?.main.into_string(),
                ))
            }
        };
        streams.follow(render_main).await
    }

    async fn serve_list(self, api: &Api, is_live: bool, mut render: RenderPage) -> PageResult {
        if is_live && self.is_stream {
            return self.serve_live(api, render).await;
        }
        match render(api.clone(), self.clone(), true).await {
            Ok(page) => Ok(document(Some(&self), &page, is_live, StatusCode::OK)),
            Err(problem) if problem.status() == StatusCode::BAD_REQUEST => {
                let page = render(api.clone(), self.clone(), false)
                    .await
                    .unwrap_or_default();
                let main = html! {};
                Ok(self.rejected(&problem, ConsolePage { main, ..page }))
            }
            Err(problem) => Err(problem),
        }
    }
}

/// Redirects to another page after a form.
pub(super) fn see_other(path: &str) -> Response {
    (StatusCode::SEE_OTHER, [(header::LOCATION, path)]).into_response()
}

/// Serves a page without a session.
pub(super) fn anonymous_page(page: &ConsolePage) -> Response {
    document(None, page, false, StatusCode::OK)
}

pub(super) fn problem(caller: Option<&ApiCaller>, problem: &Problem) -> Response {
    let status = problem.status();
    let page = ConsolePage {
        title: status.canonical_reason().unwrap_or("Problem").to_owned(),
        main: html! {
            p role="alert" { (problem.detail()) }
            p { a href="/" { "Overview" } }
        },
        ..ConsolePage::default()
    };
    let visit = caller.map(|caller| PageVisit {
        caller: caller.clone(),
        at: "",
        is_stream: false,
    });
    document(visit.as_ref(), &page, false, status)
}

fn document(
    visit: Option<&PageVisit>,
    page: &ConsolePage,
    live: bool,
    status: StatusCode,
) -> Response {
    let html = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (page.title) " · Darner" }
                link rel="icon" href="/icon.svg" type="image/svg+xml";
                link rel="stylesheet" href="/console.css";
                script src="/console.js" defer {}
            }
            body class=[visit.is_none().then_some("alone")] {
                a.skip href="#main" { "Skip to content" }
                header {
                    @if visit.is_some() { button.menu type="button" popovertarget="menu" { "Menu" } }
                    a.brand href="/" { img src="/icon.svg" alt="" width="28" height="28"; span { "Darner" } }
                    @if let Some(visit) = visit { (search_field()) (account(visit)) }
                }
                @if let Some(visit) = visit { (menu::sidebar(visit)) }
                main #main tabindex="-1" {
                    @if let Some(visit) = visit { (menu::tabs(visit)) }
                    div.title {
                        h1 { (page.title) }
                        @if live { p #state .state role="status" { "As of when the page was loaded" } }
                        div.actions { (page.actions) }
                    }
                    (page.filters)
                    div data-live[live] data-result-of=[visit.filter(|_| status == StatusCode::CREATED).map(|it| it.at)] { (page.main) }
                    (page.forms)
                }
            }
        }
    };
    let kind = [(header::CONTENT_TYPE, "text/html; charset=utf-8")];
    (status, kind, html.into_string()).into_response()
}

fn search_field() -> Html {
    html! {
        form.find role="search" aria-label="The whole cluster" action="/search" {
            label.unseen for="q" { "Find a name, a digest or an id" }
            (Icon::Search)
            input #q type="search" name="q" maxlength="512" placeholder="Find a name, digest or id";
        }
    }
}

fn account(visit: &PageVisit) -> Html {
    html! {
        form.account method="post" action="/logout" {
            (visit.csrf())
            a href="/account" { (visit.caller.account) " (" (visit.caller.role.as_str()) ")" }
            button.quiet { "Log out" }
        }
    }
}

/// The link to the next page of a list; `path` may have a query.
pub(super) fn next_page_link(path: &str, next: Option<&str>) -> Html {
    let query = next.map(|next| {
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        query.append_pair("after", next);
        let separator = if path.contains('?') { "&" } else { "?" };
        format!("{path}{separator}{}", query.finish())
    });
    html! {
        @if let Some(query) = query { p { a href=(query) rel="next" { "Next page" } } }
    }
}

/// The severity of a state, which selects its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BadgeTone {
    Good,
    Busy,
    Warning,
    Bad,
    Calm,
}

impl BadgeTone {
    fn icon(self) -> Icon {
        match self {
            Self::Good => Icon::Check,
            Self::Busy => Icon::Pull,
            Self::Warning | Self::Bad => Icon::Alert,
            Self::Calm => Icon::Info,
        }
    }

    fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Busy => "busy",
            Self::Warning => "warning",
            Self::Bad => "bad",
            Self::Calm => "calm",
        }
    }
}

/// A state in words and colour.
pub(super) fn badge(tone: BadgeTone, words: &str) -> Html {
    html! { span class={ "badge " (tone.class()) } { (words) } }
}

/// The answer of a page in one line, at its top.
pub(super) fn banner(tone: BadgeTone, word: &str, rest: &Html) -> Html {
    html! { p class={ "health " (tone.class()) } { (tone.icon()) strong { (word) } span { (rest) } } }
}

/// A [`banner`] that is one sentence.
pub(super) fn answer(tone: BadgeTone, sentence: &str) -> Html {
    html! { p class={ "answer health " (tone.class()) } { (tone.icon()) (sentence) } }
}

/// The nodes whose progress this manager does not know.
pub(super) fn unconfirmed(nodes: Option<&str>) -> Html {
    html! { @if let Some(nodes) = nodes { p.reason { "Unconfirmed: " (nodes) } } }
}

/// A meter with its numbers.
pub(super) fn usage_meter(name: &str, bytes: u64, capacity: u64) -> Html {
    let percent = super::text::hundredths(bytes, capacity);
    html! {
        p.used {
            label for="used" { (name) }
            meter #used min="0" max="100" value=(percent) { (percent) " %" }
            span { (super::text::bytes(bytes)) " of " (super::text::bytes(capacity)) }
        }
    }
}

/// A link to a page that creates something.
pub(super) fn action(path: &str, name: &str) -> Html {
    html! { a.button href=(path) { (name) } }
}

/// A secondary link, for less frequent actions.
pub(super) fn secondary_action(path: &str, name: &str) -> Html {
    html! { a.button.quiet href=(path) { (name) } }
}

/// Headline numbers, each with a caption.
pub(super) fn figures<const N: usize>(figures: [(&str, String, String); N]) -> Html {
    html! {
        dl.figures {
            @for (name, value, note) in figures {
                div { dt { (name) } dd { (value) } @if !note.is_empty() { dd.note { (note) } } }
            }
        }
    }
}

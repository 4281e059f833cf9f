//! The faults of a registry, and the requests that they apply to.

use http::Method;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedFault {
    /// With 200, it is a maintenance page.
    Status(u16),
    /// Answers with 429 and a `Retry-After` of this many seconds.
    Limited(u64),
    /// Closes the connection after this many bytes of the body.
    Cut(u64),
    /// Changes some bytes of the body, but not its length.
    Corrupt,
    /// Answers requests for a range with 200 and the whole body.
    IgnoreRange,
    /// Redirects to another host.
    Redirect,
    /// Sends headers and this many bytes, then nothing, without closing the connection.
    Stall(u64),
    /// Answers after this many seconds.
    Late(u64),
    Silent,
    /// Adds headers which say that this many of 100 requests are left, for an hour.
    Quota(u64),
}

/// The requests that a fault applies to.
#[derive(Debug, Clone)]
pub struct InjectionRule {
    method: Option<Method>,
    part: String,
    left: Option<u32>,
    fault: InjectedFault,
    before_auth: bool,
}

impl InjectionRule {
    /// All requests with `part` in their path.
    pub fn new(part: impl Into<String>, fault: InjectedFault) -> Self {
        Self {
            method: None,
            part: part.into(),
            left: None,
            fault,
            before_auth: false,
        }
    }

    pub fn method(mut self, method: Method) -> Self {
        self.method = Some(method);
        self
    }

    /// Only the first `times` matching requests.
    pub fn times(mut self, times: u32) -> Self {
        self.left = Some(times);
        self
    }

    /// Applies before credentials are checked.
    pub fn before_auth(mut self) -> Self {
        self.before_auth = true;
        self
    }

    fn matches(&self, method: &Method, path: &str) -> bool {
        self.method.as_ref().is_none_or(|own| own == method)
            && path.contains(&self.part)
            && self.left != Some(0)
    }
}

/// Rules in order. The first matching one applies.
#[derive(Debug, Default)]
pub struct InjectionRules(Vec<InjectionRule>);

impl InjectionRules {
    pub fn push(&mut self, rule: InjectionRule) {
        self.0.push(rule);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// The fault for this request. `early` is before credentials are checked.
    pub fn take(&mut self, method: &Method, path: &str, early: bool) -> Option<InjectedFault> {
        let mut rules = self.0.iter_mut();
        let rule = rules.find(|rule| rule.before_auth == early && rule.matches(method, path))?;
        if let Some(left) = &mut rule.left {
            *left -= 1;
        }
        Some(rule.fault)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_applies_only_to_matching_requests_and_up_to_its_count() {
        let mut rules = InjectionRules(vec![
            InjectionRule::new("/blobs/", InjectedFault::Corrupt)
                .method(Method::GET)
                .times(1),
            InjectionRule::new("/blobs/x", InjectedFault::Redirect),
        ]);
        let mut take = |path, early| rules.take(&Method::GET, path, early);
        let blob = "/v2/a/blobs/x";
        assert_eq!(take("/v2/", false), None);
        assert_eq!(take(blob, true), None);
        assert_eq!(take(blob, false), Some(InjectedFault::Corrupt));
        assert_eq!(take(blob, false), Some(InjectedFault::Redirect));
    }
}

//! HTTP requests, and how their responses become operations in the history.
//!
//! Nothing here retries or follows a redirect. A hidden retry could apply a write twice
//! and blame the server.

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use jepsen::store::{Op, Outcome};
use serde_json::Value;

use super::testbed::Testbed;
use crate::client::{Failure, Reply};

/// Short, so that clients keep probing a node that is paused or cut off.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for the server to give up first and claim an outcome.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The error of a write that [`Invocation::deny`] completed.
pub const DENIED: &str = "denied";

/// A request to a path below `/v1/`.
#[derive(Clone)]
pub struct Request {
    pub method: Method,
    pub path: String,
    pub body: Bytes,
    /// Replaces the root token.
    pub token: Option<String>,
    /// Whether to ask for a wrapped response.
    pub is_wrapped: bool,
    pub timeout: Duration,
}

impl Request {
    pub fn get(path: impl Into<String>) -> Self {
        Self {
            method: Method::GET,
            path: path.into(),
            body: Bytes::new(),
            token: None,
            is_wrapped: false,
            timeout: TIMEOUT,
        }
    }

    pub fn put(path: impl Into<String>, body: Value) -> Self {
        Self::upload(path, body.to_string().into())
    }

    pub fn patch(path: impl Into<String>, body: Value) -> Self {
        Self {
            method: Method::PATCH,
            ..Self::put(path, body)
        }
    }

    pub fn upload(path: impl Into<String>, body: Bytes) -> Self {
        Self {
            method: Method::PUT,
            body,
            ..Self::get(path)
        }
    }

    pub fn delete(path: impl Into<String>) -> Self {
        Self {
            method: Method::DELETE,
            ..Self::get(path)
        }
    }

    pub fn with_token(self, token: &str) -> Self {
        Self {
            token: Some(token.to_owned()),
            ..self
        }
    }

    pub fn wrapped(self) -> Self {
        Self {
            is_wrapped: true,
            ..self
        }
    }

    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub fn patient(self) -> Self {
        self.timeout(PATIENT_TIMEOUT)
    }
}

/// An open operation. Dropping it records it, so even a cancelled task leaves a complete
/// history.
pub struct Invocation<'a> {
    bed: &'a Testbed,
    node: usize,
    op: Op,
    is_patient: bool,
}

impl<'a> Invocation<'a> {
    /// Opens an operation. It is indeterminate until a response says otherwise.
    pub fn begin(bed: &'a Testbed, node: usize, workload: &str, f: &str, key: &str) -> Self {
        let mut op = Op {
            node: bed.nodes[node].name.clone(),
            workload: workload.to_owned(),
            f: f.to_owned(),
            key: key.to_owned(),
            outcome: Outcome::Info,
            ..Op::default()
        };
        bed.recorder.open(&mut op);
        Self {
            bed,
            node,
            op,
            is_patient: false,
        }
    }

    /// Records the argument of a write.
    pub fn with(mut self, value: impl Into<Value>) -> Self {
        self.op.value = value.into();
        self.bed.recorder.amend(&self.op);
        self
    }

    /// Makes the request [patient](Request::patient).
    pub fn patient(mut self, is_patient: bool) -> Self {
        self.is_patient = is_patient;
        self
    }

    /// Sends the request once and derives the outcome from the status.
    pub async fn send(&mut self, request: Request) -> Option<Reply> {
        let request = if self.is_patient {
            request.patient()
        } else {
            request
        };
        let response = self.bed.send(self.node, request).await;
        self.op.end = self.bed.recorder.now();
        classify(&mut self.op, &response, self.bed.server.is_holdfast());
        response.ok()
    }

    /// Sends a write and completes the operation. Returns a successful response.
    pub async fn write(mut self, request: Request) -> Option<Reply> {
        self.send(request).await.filter(Reply::is_success)
    }

    /// Sends a read and completes the operation with what `parse` finds in the response's
    /// `data`, which is null if nothing is stored.
    pub async fn read(
        mut self,
        request: Request,
        parse: impl FnOnce(&Value) -> Value,
    ) -> Option<Value> {
        let reply = self.send(request).await?;
        (reply.is_success() || reply.is_absent()).then(|| {
            let value = parse(&reply.json()["data"]);
            self.succeed(value.clone());
            value
        })
    }

    /// What the last response says about the operation.
    pub fn outcome(&self) -> Outcome {
        self.op.outcome
    }

    /// Completes a write whose token was denied, as the workload expects at some point.
    pub fn deny(mut self) {
        self.op.outcome = Outcome::Fail;
        self.op.error = Some(DENIED.to_owned());
    }

    /// Completes the operation with a result, whatever the status was.
    pub fn succeed(mut self, value: impl Into<Value>) {
        self.op.value = value.into();
        self.op.outcome = Outcome::Ok;
        self.op.error = None;
    }
}

impl Drop for Invocation<'_> {
    fn drop(&mut self) {
        if self.op.end == 0 {
            self.op.end = self.bed.recorder.now();
        }
        self.bed.nodes[self.node].note_response(self.op.is_ok());
        self.bed.recorder.close(std::mem::take(&mut self.op));
    }
}

/// Sets an operation's outcome and error from its response.
pub fn classify(op: &mut Op, response: &Result<Reply, Failure>, is_holdfast: bool) {
    op.outcome = outcome(response, is_holdfast);
    op.error = match response {
        Ok(reply) => (!reply.is_success()).then(|| reply.to_string()),
        Err(failure) => Some(failure.to_string()),
    };
}

/// Holdfast promises that some 5xx responses mean "not executed", and the checkers hold it
/// to that. OpenBao makes no such promise: it responds 307 to a write that it has already
/// forwarded, and 400 when it loses leadership during a commit.
fn outcome(response: &Result<Reply, Failure>, is_holdfast: bool) -> Outcome {
    match response {
        Err(Failure::NotSent(_)) => Outcome::Fail,
        Err(Failure::Unknown(_)) => Outcome::Info,
        Ok(reply) => match reply.status {
            200..300 => Outcome::Ok,
            400 if reply.says("check-and-set") => Outcome::Fail,
            _ if !is_holdfast => Outcome::Info,
            _ if reply.is_refusal() => Outcome::Fail,
            _ => Outcome::Info,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_promise_of_no_effect_is_a_failure() {
        use Outcome::{Fail, Info};
        let reply = |status| {
            Ok(Reply {
                status,
                body: Bytes::new(),
            })
        };
        for (response, holdfast, openbao) in [
            (reply(200), Outcome::Ok, Outcome::Ok),
            (reply(204), Outcome::Ok, Outcome::Ok),
            (reply(307), Fail, Info),
            (reply(400), Fail, Info),
            (reply(500), Info, Info),
            (reply(503), Fail, Info),
            (Err(Failure::Unknown("timeout".into())), Info, Info),
            (Err(Failure::NotSent("refused".into())), Fail, Fail),
        ] {
            assert_eq!(outcome(&response, true), holdfast, "{response:?}");
            assert_eq!(outcome(&response, false), openbao, "{response:?}");
        }
    }
}

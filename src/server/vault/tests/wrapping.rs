use std::time::Duration;

use super::*;

/// Asks for the reply to be kept for a minute.
async fn wrapped(node: &Node, method: Method, path: &str, body: Option<Value>) -> Response {
    let request = Request {
        wrap_ttl: Some(Duration::from_secs(60)),
        ..request(method, path, Some(&node.root_token), body.map(object))
    };
    node.vault.handle(request).await.unwrap()
}

fn info(response: &Response) -> Value {
    assert_eq!(response.shape, Shape::Bare);
    let body = response.data.as_ref().unwrap();
    assert_eq!(
        (&body["request_id"], &body["data"]),
        (&json!(""), &Value::Null)
    );
    body["wrap_info"].clone()
}

async fn unwrap(node: &Node, own: Option<&str>, named: Option<&str>) -> Result<Value, VaultError> {
    let body = object(named.map_or(json!({}), |token| json!({"token": token})));
    let request = request(Method::Update, "sys/wrapping/unwrap", own, Some(body));
    let unwrapped = node.vault.handle(request).await?;
    Ok(Value::Object(unwrapped.data.unwrap()))
}

const INVALID: &str = "wrapping token is not valid or does not exist";

#[tokio::test]
async fn wrapped_reply_comes_out_once_and_whole() {
    let node = unsealed().await;
    node.call(Method::Update, "cubbyhole/a", Some(json!({"n": 1.50})))
        .await
        .unwrap();
    for is_own in [true, false] {
        let response = wrapped(&node, Method::Read, "cubbyhole/a", None).await;
        let info = info(&response);
        assert_eq!(
            (&info["ttl"], &info["creation_path"]),
            (&json!(60), &json!("cubbyhole/a"))
        );
        let token = info["token"].as_str().unwrap();

        let body = Some(object(json!({"token": token})));
        let asked = request(Method::Update, "sys/wrapping/lookup", None, body);
        let known = node.vault.handle(asked).await.unwrap().data.unwrap();
        assert_eq!(
            Value::Object(known),
            json!({
                "creation_path": "cubbyhole/a", "creation_time": info["creation_time"],
                "creation_ttl": 60,
            })
        );
        let (own, named) = match is_own {
            true => (Some(token), None),
            false => (Some(node.root_token.as_str()), Some(token)),
        };
        let mut body = unwrap(&node, own, named).await.unwrap();
        assert_eq!(body["request_id"].take().as_str().unwrap().len(), 36);
        assert_eq!(
            body.to_string(),
            json!({
                "request_id": null, "lease_id": "", "renewable": false, "lease_duration": 0,
                "data": {"n": 1.50}, "wrap_info": null, "warnings": null, "auth": null,
            })
            .to_string()
        );
        assert_eq!(text(unwrap(&node, own, named).await.unwrap_err()), INVALID);
    }
}

#[tokio::test]
async fn one_of_many_gets_it() {
    let node = unsealed().await;
    let response = wrapped(&node, Method::Read, "auth/token/lookup-self", None).await;
    let token = info(&response)["token"].as_str().unwrap().to_owned();
    let asking: Vec<_> = (0..8)
        .map(|_| {
            let vault = Arc::clone(&node.vault);
            let request = request(Method::Update, "sys/wrapping/unwrap", Some(&token), None);
            tokio::spawn(async move { vault.handle(request).await })
        })
        .collect();
    let mut count = 0;
    for asked in asking {
        match asked.await.unwrap() {
            Ok(_) => count += 1,
            Err(error) => assert_eq!(text(error), INVALID),
        }
    }
    assert_eq!(count, 1);
}

#[tokio::test]
async fn new_token_is_told_of_by_its_accessor_only() {
    let node = unsealed().await;
    let body = Some(json!({"policies": ["default"]}));
    let response = wrapped(&node, Method::Update, "auth/token/create", body).await;
    let info = info(&response);
    let body = unwrap(&node, info["token"].as_str(), None).await.unwrap();
    assert_eq!(info["wrapped_accessor"], body["auth"]["accessor"]);
}

#[tokio::test]
async fn rewrapped_reply_is_the_same_behind_another_token() {
    let node = unsealed().await;
    let body = Some(json!({"x": "y"}));
    let first = wrapped(&node, Method::Update, "sys/wrapping/wrap", body.clone()).await;
    let first = info(&first);
    let asked = Some(json!({"token": first["token"]}));
    let second = node
        .call(Method::Update, "sys/wrapping/rewrap", asked)
        .await;
    let second = info(&second.unwrap());
    assert_eq!(second["creation_path"], "sys/wrapping/wrap");
    let refused = unwrap(&node, first["token"].as_str(), None).await;
    assert_eq!(text(refused.unwrap_err()), INVALID);
    let body = unwrap(&node, second["token"].as_str(), None).await.unwrap();
    assert_eq!(body["data"], json!({"x": "y"}));
}

#[tokio::test]
async fn what_wraps_nothing_is_refused_as_real_servers_do() {
    let node = unsealed().await;
    let refused = node
        .call(Method::Update, "sys/wrapping/wrap", Some(json!({"x": 1})))
        .await;
    assert_eq!(
        text(refused.unwrap_err()),
        "endpoint requires response wrapping to be used"
    );
    let root = node.root_token.as_str();
    assert_eq!(
        text(unwrap(&node, Some(root), None).await.unwrap_err()),
        INVALID
    );
    assert_eq!(
        text(unwrap(&node, None, None).await.unwrap_err()),
        "error validating wrapping token: token is empty"
    );
    let written = wrapped(&node, Method::Update, "cubbyhole/a", Some(json!({"a": 1}))).await;
    assert_eq!(written, Response::default());
    // Not even the right to the reply outlives another use.
    let kept = wrapped(&node, Method::Read, "cubbyhole/a", None).await;
    let token = info(&kept)["token"].as_str().unwrap().to_owned();
    let refused = node
        .call_as(&token, Method::Read, "sys/mounts", json!({}))
        .await;
    assert!(refused.is_err());
    assert_eq!(
        text(unwrap(&node, Some(&token), None).await.unwrap_err()),
        INVALID
    );
}

/// Whoever heard that it should be tried elsewhere would make a second token.
#[tokio::test]
async fn change_whose_reply_is_lost_is_not_called_undone() {
    use PhysicalError::{Busy, NotLeader, NotRunning};
    for error in [NotLeader, NotRunning, Busy] {
        lose_reply(error).await;
    }
}

async fn lose_reply(error: PhysicalError) {
    let node = unsealed().await;
    let request = Request {
        wrap_ttl: Some(Duration::from_secs(60)),
        ..request(
            Method::Update,
            "auth/token/create",
            Some(&node.root_token),
            None,
        )
    };
    let first = node.backend.next_commit().await;
    let no_leader = async {
        // The token's own commit comes first, then this, then that of the reply.
        drop(first);
        *node.backend.next_commit().await = Some(error);
    };
    let (created, ()) = tokio::join!(node.vault.handle(request), no_leader);
    let error = created.unwrap_err();
    assert!(
        matches!(&error, VaultError::Internal(text) if text.starts_with("the operation succeeded, but"))
    );
}

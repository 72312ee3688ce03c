//! go-sockaddr templates in addresses, such as `{{ GetPrivateIP }}:8200`.
//!
//! An action is a pipeline of functions with literal arguments. Go's variables
//! and control structures are refused by name.

mod interface;

use interface::Interface;
use regex_lite::Regex;

/// Replaces each `{{ … }}` with the one address that it selects on this host.
pub(super) fn expand(text: &str) -> Result<String, String> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    let host = Interface::all().map_err(|error| format!("list network interfaces: {error}"))?;
    expand_on(text, &host)
}

fn expand_on(mut text: &str, host: &[Interface]) -> Result<String, String> {
    let mut expanded = String::new();
    while let Some((before, rest)) = text.split_once("{{") {
        let (action, after) = rest.split_once("}}").ok_or("{{ is not closed")?;
        let mut value = Value::List(host.to_vec());
        for command in commands(action.trim_matches('-'))? {
            let words: Vec<&str> = command.iter().map(String::as_str).collect();
            let Value::List(input) = value else {
                return Err("no function may follow one that returns text".into());
            };
            value = call(&words, input)?;
        }
        let Value::Text(address) = value else {
            return Err("the pipeline must end with attr or join".into());
        };
        if address.is_empty() {
            return Err("it selects no address on this host".into());
        } else if address.contains(' ') {
            return Err(format!("it selects several addresses: {address:.200}"));
        }
        expanded.extend([before.trim(), &address]);
        text = after;
    }
    Ok(expanded + text.trim())
}

/// The commands of a pipeline, each as its unquoted words.
fn commands(action: &str) -> Result<Vec<Vec<String>>, String> {
    let token = Regex::new(r#""(?:[^"\\]|\\.)*"|`[^`]*`|\||[^\s|]+"#).expect("a valid pattern");
    let tokens: Vec<&str> = token
        .find_iter(action)
        .map(|token| token.as_str())
        .collect();
    let unquote = |token: &&str| match token.starts_with('"') {
        true => serde_json::from_str(token).map_err(|_| format!("invalid string {token:.60}")),
        false => Ok(token.trim_matches('`').to_owned()),
    };
    tokens
        .split(|token| *token == "|")
        .map(|words| words.iter().map(unquote).collect())
        .collect()
}

enum Value {
    List(Vec<Interface>),
    Text(String),
}

fn call(words: &[&str], mut list: Vec<Interface>) -> Result<Value, String> {
    match *words {
        ["." | "GetAllInterfaces"] => {}
        ["GetDefaultInterfaces"] => list.retain(|one| one.is_default),
        [
            name @ ("GetPrivateInterfaces"
            | "GetPrivateIP"
            | "GetPrivateIPs"
            | "GetPublicInterfaces"
            | "GetPublicIP"
            | "GetPublicIPs"),
        ] => {
            list = filter(list, "flags", "forwardable|up", true)?;
            list = filter(list, "rfc", "6890", name.starts_with("GetPrivate"))?;
            sort(&mut list, "default,type,size")?;
        }
        [name @ ("GetInterfaceIP" | "GetInterfaceIPs"), pattern] => {
            list = filter(list, "name", pattern, true)?;
            if name == "GetInterfaceIP" {
                list = filter(list, "flags", "forwardable", true)?;
            }
            sort(&mut list, "type,size")?;
        }
        ["include", selector, wanted] => list = filter(list, selector, wanted, true)?,
        ["exclude", selector, wanted] => list = filter(list, selector, wanted, false)?,
        ["sort", criteria] => sort(&mut list, criteria)?,
        ["unique", name @ ("address" | "name")] => list.dedup_by_key(|one| one.attribute(name)),
        ["limit", count] => list.truncate(parse(count)?),
        ["offset", count] => {
            let skipped = match count.strip_prefix('-') {
                Some(count) => list.len().saturating_sub(parse(count)?),
                None => parse(count)?,
            };
            list.drain(..skipped.min(list.len()));
        }
        ["math", operation, operand] => {
            for one in &mut list {
                one.calculate(operation, operand)?;
            }
        }
        ["attr", name] => {
            list.truncate(1);
            return call(&["join", name, ""], list);
        }
        ["join", name, separator] => {
            let values: Result<Vec<_>, _> = list.iter().map(|one| one.attribute(name)).collect();
            return Ok(Value::Text(values?.join(separator)));
        }
        _ => return Err(unsupported("function call", &words.join(" "))),
    }
    match words {
        [name, ..] if name.ends_with("IP") => call(&["attr", "address"], list),
        [name, ..] if name.ends_with("IPs") => call(&["join", "address", " "], list),
        _ => Ok(Value::List(list)),
    }
}

fn filter(
    list: Vec<Interface>,
    selector: &str,
    wanted: &str,
    includes: bool,
) -> Result<Vec<Interface>, String> {
    let mut kept = Vec::new();
    for one in list {
        if one.matches(&selector.to_ascii_lowercase(), wanted)? == includes {
            kept.push(one);
        }
    }
    Ok(kept)
}

fn sort(list: &mut [Interface], criteria: &str) -> Result<(), String> {
    type Order = fn(&Interface, &Interface) -> std::cmp::Ordering;
    // The sort is stable, so the most significant criterion goes last.
    for criterion in criteria.to_ascii_lowercase().rsplit(',').map(str::trim) {
        let order: Order = match criterion.trim_start_matches(['+', '-']) {
            "address" => |a, b| a.network.addr().cmp(&b.network.addr()),
            "default" => |a, b| b.is_default.cmp(&a.is_default),
            "name" => |a, b| a.name.cmp(&b.name),
            "private" => |a, b| b.is_private().cmp(&a.is_private()),
            "size" => |a, b| a.network.prefix_len().cmp(&b.network.prefix_len()),
            "type" => |a, b| a.kind().cmp(b.kind()),
            "port" => continue,
            other => return Err(unsupported("sort order", other)),
        };
        match criterion.starts_with('-') {
            true => list.sort_by(|a, b| order(b, a)),
            false => list.sort_by(order),
        }
    }
    Ok(())
}

fn parse<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse()
        .map_err(|_| format!("invalid argument \"{text:.60}\""))
}

fn unsupported(kind: &str, name: &str) -> String {
    format!("unsupported {kind} \"{name:.60}\"")
}

/// Expands templates on a host with fixed interfaces, for tests and the fuzzer.
#[cfg(any(test, feature = "sim"))]
#[doc(hidden)]
pub fn expand_on_example_host(text: &str) -> Result<String, String> {
    let host = [
        ("lo", "127.0.0.1/8", 0x9),
        ("docker0", "172.17.0.1/16", 0x3),
        ("eth0", "fd00::5/64", 0x3),
        ("eth0", "10.1.2.3/24", 0x3),
        ("eth1", "11.0.0.9/24", 0x3),
        ("eth2", "192.168.0.1/16", 0x2),
    ];
    let host = host.map(|(name, network, flags)| Interface {
        name: name.into(),
        network: network.parse().expect("a valid network"),
        flags,
        is_default: name == "eth0",
    });
    expand_on(text, &host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(action: &str) -> Result<String, String> {
        expand_on_example_host(&format!("{{{{{action}}}}}:1"))
    }

    #[test]
    fn templates_select_an_address() {
        assert_eq!(run("GetPrivateIP").unwrap(), "10.1.2.3:1");
        assert_eq!(run("- GetPublicIP -").unwrap(), "11.0.0.9:1");
        assert_eq!(
            run(r#" GetInterfaceIP "^eth\\d" "#).unwrap(),
            "192.168.0.1:1"
        );
        for (pipeline, address) in [
            (". | include `flags` `up|loopback`", "127.0.0.1"),
            (
                "GetPrivateInterfaces | exclude `name` `x|eth`",
                "172.17.0.1",
            ),
            (
                "GetAllInterfaces|include `network` `11.0.0.0/8`",
                "11.0.0.9",
            ),
            ("GetPrivateInterfaces | include `type` `IPv6`", "fd00::5"),
            (
                ". | include `RFC` `1918` | sort `size,-name`",
                "192.168.0.1",
            ),
            ("GetDefaultInterfaces | offset -1 | limit 1", "10.1.2.3"),
            ("GetPublicInterfaces | math `network` `-2`", "11.0.0.254"),
            ("GetPublicInterfaces | math `address` `+256`", "11.0.1.9"),
        ] {
            let expanded = run(&format!("{pipeline} | attr \"address\""));
            assert_eq!(expanded, Ok(format!("{address}:1")), "{pipeline}");
        }
    }

    // An empty result would turn `{{ … }}:8200` into a listener on all interfaces.
    #[test]
    fn templates_without_exactly_one_address_are_refused() {
        for (action, error) in [
            ("GetInterfaceIP `wlan0`", "no address"),
            ("GetPrivateIPs", "several"),
            ("GetAllInterfaces", "attr or join"),
            ("vault_ip", "vault_ip"),
            ("", "unsupported"),
            (". | include `name` `(`", "invalid argument"),
        ] {
            assert!(run(action).unwrap_err().contains(error), "{action}");
        }
    }
}

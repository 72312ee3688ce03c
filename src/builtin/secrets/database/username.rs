//! Username templates.

use std::time::SystemTime;

use serde_json::json;

use crate::go_template::Template;
use crate::logical::{VaultError, bad};

const BYTES_MAX: usize = 1024;

pub(super) struct Inputs<'a> {
    pub(super) display_name: &'a str,
    pub(super) role_name: &'a str,
    pub(super) now: SystemTime,
}

pub(super) fn render(template: &str, inputs: &Inputs<'_>) -> Result<String, VaultError> {
    let fields = json!({"DisplayName": inputs.display_name, "RoleName": inputs.role_name});
    let rendered = Template::new(&fields, inputs.now, BYTES_MAX).render(template);
    let reason = match rendered {
        Ok(name) if !name.is_empty() => return Ok(name),
        Ok(_) => "its result is empty".to_owned(),
        Err(reason) => reason,
    };
    bad(format!(
        "invalid or unsupported username_template: {reason}"
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn templates_render_or_say_why_not() {
        let inputs = Inputs {
            display_name: "token-ada",
            role_name: "Read",
            now: SystemTime::UNIX_EPOCH + Duration::from_secs(7),
        };
        for (template, expected) in [
            (r#"{{timestamp "2006"}}"#, "1970"),
            (
                r#"{{timestamp "Mon_2 Jan 06-01-02T15:04:05.000,99Z07:00 3pm Month"}}"#,
                "Thu 1 Jan 70-01-01T00:00:07.000Z 12am Month",
            ),
            (
                "{{.RoleName | hex | decode_hex | base64 | decode_base64}}",
                "Read",
            ),
            ("v_{{.RoleName}}_{{unix_time}}", "v_Read_7"),
            ("a {{- .RoleName | lowercase -}} b", "areadb"),
            (
                r#"{{ printf "v-%s-%s" (.DisplayName | truncate 5) unix_time | replace "-" "_" }}"#,
                "v_token_7",
            ),
        ] {
            assert_eq!(render(template, &inputs).unwrap(), expected);
        }
        assert_eq!(render("{{random 20}}", &inputs).unwrap().len(), 20);
        let deep = format!("{{{{{}1{}}}}}", "(".repeat(99), ")".repeat(99));
        for template in [
            "",
            "{{",
            "{{}}",
            "{{if .RoleName}}",
            "{{random 9999}}",
            "{{printf \"%x\" 1}}",
            &deep,
        ] {
            assert!(render(template, &inputs).is_err(), "{template}");
        }
    }
}

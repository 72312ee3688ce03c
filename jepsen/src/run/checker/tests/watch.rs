//! The rules for event streams.

use super::*;
use crate::run::checker::watch::{Connection, Content, Message, Watch};

/// Versions 1 to 3 of the secret `a`.
const WRITES: &str = "10 11 ok put 1 a; 20 21 ok put 2 a; 30 31 ok put 3 a";

/// Each operation's last word is its key. A stream is a list of `INDEX` for progress, `INDEX=a2`
/// for version 2 of `a`, `INDEX=reset`, `/` for a resumption and `//` for a new segment. Streams
/// open at time 1, and all else arrives after time 100.
fn history(ops: &str, streams: &str) -> Recording {
    let mut recording = recording("watch", ops);
    for op in &mut recording.history {
        op.key = op.error.take().unwrap();
    }
    for (number, stream) in streams.split(';').enumerate() {
        let (mut times, mut after) = ([0, 1, 2].into_iter().chain(100..), None);
        for words in stream.split('/') {
            let (start, end) = (times.next().unwrap(), times.next().unwrap());
            let messages = words.split_whitespace().zip(&mut times).map(message);
            let connection = Connection {
                after,
                oldest_index: None,
                messages: messages.collect(),
            };
            after = connection.messages.last().map(|it| it.index);
            recording.history.push(Op {
                workload: "watch".to_owned(),
                f: "follow".to_owned(),
                key: number.to_string(),
                value: json!(connection),
                start,
                end,
                ..Op::default()
            });
        }
    }
    recording.sort();
    recording
}

fn message((word, time): (&str, u64)) -> Message {
    let (index, event) = word.split_once('=').unwrap_or((word, ""));
    let content = match event {
        "" => Content::Progress,
        "reset" => Content::Reset,
        "?" => Content::Unexpected(String::new()),
        _ => Content::Write {
            key: event[..1].to_owned(),
            version: event[1..2].parse().unwrap(),
            digest: event.len() as u32,
        },
    };
    Message {
        time,
        index: index.parse().unwrap(),
        content,
    }
}

/// `text` is `STREAMS` or `OPERATIONS: STREAMS`, with one choice `<legal|illegal>`.
#[track_caller]
fn planted(verdict: Verdict, summary: &str, text: &str) {
    let parts: Vec<_> = text.split(['<', '|', '>']).collect();
    let [legal, illegal] = [1, 2].map(|choice| {
        let text = [parts[0], parts[choice], parts[3]].concat();
        Watch.check(&match text.split_once(':') {
            Some((ops, streams)) => history(&format!("{WRITES}; {ops}"), streams),
            None => history(WRITES, &text),
        })
    });
    assert!(legal.is_ok(), "{text}: {legal:?}");
    let found = illegal.expect_err(text);
    assert!(found.summary.contains(summary), "{text}: {found:?}");
    assert_eq!(found.verdict, verdict, "{text}");
}

/// `ALL` stands for a stream that has all of [`WRITES`].
#[track_caller]
fn invalid(summary: &str, text: &str) {
    let text = text.replace("ALL", "0 1=a1 / 1 2=a2 3=a3");
    planted(Verdict::Invalid, summary, &text);
}

#[test]
fn stream_has_no_duplicate_or_reordering() {
    invalid("arrived twice", "0 1=a1 / 1 <|1=a1> 2=a2");
    invalid("out of log order", "0 / 0 <1=a1 2=a2|2=a2 1=a1>");
    invalid("progress ran ahead", "0 1=a1 / <1|2> 2=a2");
    invalid("progress went backwards", "ALL / <3|2>");
    invalid("differ at one index", "ALL; 0 1=a1 / 1 <2=a2|2=a2x>");
    invalid("earlier write", "5 <35|25> ok put 1 b: ALL 4=b1");
    invalid("unexpected message", "ALL <4|4=?>");
}

#[test]
fn stream_has_no_gap() {
    invalid("skipped an event", "ALL; 0 1=a1 / 1 <2=a2|> 3=a3");
    invalid("skipped an event", "ALL; 0 1=a1 / 1 2=a2 <2|3>");
    invalid("skipped an event", "ALL; 0 / 0 1=a1 <//|/> 2 / 2 3=a3");
    invalid("lacks version 2 of a", "0 1=a1 / 1 <2=a2|> 3=a3");
    invalid("lacks version 1 of b", "5 6 <info|ok> put 1 b: ALL");
    let took_effect = "5 6 info put null b; 7 8 ok get <0|1> b: ALL";
    invalid("lacks version 1 of b", took_effect);
}

#[test]
fn failed_write_has_no_event() {
    invalid("failed write", "5 6 <info|fail> put null a: ALL 4=a4");
    invalid("failed write", "5 6 info put null a: ALL 4=a4 <|5=a5>");
    invalid("failed write", "<40|200> 201 ok put 4 a: ALL 4=a4");
    invalid("did not raise", "30 32 fail put null a: ALL <4|4=a3>");
}

#[test]
fn read_sees_what_a_stream_has_passed() {
    invalid("read missed", "200 201 ok get <3|2> a: ALL");
    invalid("read missed", "<25|200> 201 ok get 2 a: ALL");
    invalid("read missed", "8 9 ok get 0 a: ALL; <ALL|1>");
    let undone = "<40 41|3 4> ok restore null -; 200 201 ok get 0 a";
    invalid("read missed", &format!("{undone}: 0 / 0 1=reset 2=a1 3=a2"));
}

#[test]
fn restore_shows_as_one_reset() {
    let once = "40 41 ok restore null -; 50 51 ok put 1 b";
    let twice = format!("{once}; 42 43 ok restore null -");
    let lacks = "lacks the reset";
    invalid(lacks, &format!("{once}: ALL <4=reset 5=b1|4=b1 5=reset>"));
    invalid(lacks, &format!("{twice}: ALL 4=reset <5=reset|> 6=b1"));
    invalid(
        "no restore",
        "40 41 <info|fail> restore null -: ALL 4=reset",
    );
}

#[test]
fn only_a_restore_that_removed_its_key_excuses_an_event() {
    let ops = "5 6 ok save null -; 40 41 ok restore null -; 50 51 ok put 1 b";
    let streams = "0 1=a1 / 1 2=a2 3=a3; 0 1=a1 / 1 2=a2 4=reset 5=b1";
    let is_valid = [3, 25, 35, 45].map(|start| {
        let mut recording = history(&format!("{WRITES}; {ops}"), streams);
        recording.faults.push(Fault {
            mode: "barrier".to_owned(),
            start,
            end: start + 1,
            ..Fault::default()
        });
        Watch.check(&recording).is_ok()
    });
    assert_eq!(is_valid, [false, true, false, false]);
}

#[test]
fn only_an_old_cursor_is_refused() {
    let verdicts = [6, 5].map(|oldest| {
        let refusal =
            format!("1 2 fail follow {{'after':5,'oldest_index':{oldest},'messages':[]}}");
        check(&recording("watch", &refusal)).verdict
    });
    assert_eq!(verdicts, [Verdict::Insufficient, Verdict::Invalid]);
}

#[test]
fn run_must_resume_and_cover_most_changes() {
    for text in [
        "0 1=a1 </ 1|> 2=a2 3=a3",
        "0 1=a1 </|//> 1 2=a2 3=a3",
        "0 1=a1 / 1 2=a2 3=a3; 0 1=a1 / 1 <2=a2|>",
    ] {
        planted(Verdict::Insufficient, "a run needs", text);
    }
}

//! What each kind of input gives, and that the variants of a file give the clean file's records.

mod plain;

use std::io::Write;

use rand::prelude::*;
use serde_json::{Value, json};

use super::*;

/// Each record as `key=value`, and each error as its scope and message.
fn read_with(input: impl AsRef<[u8]>, selection: &Selection) -> Vec<String> {
    let error = |error: ReadError| format!("{:?} {error}", error.scope);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match Reader::new(io::Cursor::new(input.as_ref().to_vec()), selection) {
        Ok(items) => items
            .map(|item| item.map_or_else(error, |item| text(&item.key) + "=" + &text(&item.value)))
            .collect(),
        Err(refusal) => vec![error(refusal)],
    }
}

fn read(input: impl AsRef<[u8]>) -> Vec<String> {
    read_with(input, &Selection::by_key("id"))
}

fn field(key: &str, value: &str) -> Selection {
    Selection { value: Some(value.to_owned()), ..Selection::by_key(key) }
}

fn remark(input: &'static str, key: &str) -> Option<String> {
    let mut reader = Reader::new(input.as_bytes(), &Selection::by_key(key)).unwrap();
    reader.next().unwrap().unwrap();
    reader.take_remark()
}

#[test]
fn a_line_is_stored_as_written_under_a_string_or_number() {
    let text = "{\"id\":\"a\", \"n\":1}\r\n\n  {\"id\":-1.50}  \n{\"id\":\"\\u0041\"},\n\u{feff}{\"id\": 20000000000000000001 }";
    let expected = [
        r#"a={"id":"a", "n":1}"#,
        r#"-1.50={"id":-1.50}"#,
        r#"A={"id":"\u0041"}"#,
        r#"20000000000000000001={"id": 20000000000000000001 }"#,
    ];
    assert_eq!(read(text), expected);
}

#[test]
fn a_field_that_is_used_has_one_value() {
    let twice =
        |name| format!("Record line 1: field \"{name}\" occurs twice, with different values; remove one");
    for (text, expected) in [
        (r#"{"id":1,"id":2,"v":{"n":3}}"#, twice("id")),
        (r#"{"id":1,"v":{"n":3,"n":4}}"#, twice("v.n")),
        (r#"{"id":1,"v":{"n":3},"v":{"n":4}}"#, twice("v.n")),
        (r#"{"id":1,"id":1,"v":{"n":3},"note":5,"note":6}"#, "1=3".to_owned()),
    ] {
        assert_eq!(read_with(text, &field("id", "v.n")), [expected]);
    }
}

#[test]
fn a_bad_line_spoils_no_other() {
    for (bad, expected) in [
        ("{", "not JSON: EOF while parsing an object at column 1"),
        (r#"{"id":7,"a":"#, "not JSON: EOF while parsing a value at column 12"),
        (r#"{"id":7,"a":"b"#, "not JSON: EOF while parsing a string at column 14"),
        (r#"{"id":7}, "a":1}"#, "not JSON: trailing characters at column 9"),
        (r#"log: {"id":7}"#, "not JSON: expected value at column 1"),
        (r#"[INFO] {"id":7}"#, "not a JSON object"),
        ("[1]", "not a JSON object"),
        ("7", "not a JSON object"),
        (r#"{"name":1,"x":{"y":2}}"#, r#"no field "id"; it has name, x.y"#),
        (r#"{"\u001b[31m":1,"a\nb":2}"#, r#"no field "id"; it has \u{1b}[31m, a\nb"#),
        (r#"{"id":null}"#, r#"field "id" is null; a key is a non-empty string or a number"#),
        (r#"{"id":""}"#, r#"field "id" is empty; a key is a non-empty string or a number"#),
    ] {
        let error = |line| format!("Record line {line}: {expected}");
        let text = format!("{bad}\n{{\"id\":1}}\n{bad}\n{{\"id\":2}}\n{bad}");
        assert_eq!(
            read(text),
            [error(1), r#"1={"id":1}"#.into(), error(3), r#"2={"id":2}"#.into(), error(5)]
        );
    }
}

#[test]
fn broken_json_of_several_lines_ends_the_input() {
    for (text, expected) in [
        (
            "{\n \"a\": 1\n \"b\": {\"id\":1}\n}\n{\"id\":2}",
            "line 3: not JSON: expected `,` or `}` at column 2",
        ),
        ("{\n \"id\": 1 2\n}", "line 2: not JSON: expected `,` or `}` at column 10"),
        ("[\n {\"id\" 1},\n {\"id\":2}\n]", "line 2: not JSON: expected `:` at column 8"),
    ] {
        assert_eq!(read(text), [format!("Input {expected}")]);
    }
    assert_eq!(read("[{\"id\":1},\n")[1], "Input line 2: the input ends inside its JSON: it was cut short");
}

#[test]
fn a_bad_element_is_named_and_skipped() {
    let expected = [r#"1={"id":1}"#, "Record line 1, record 2: not a JSON object", r#"3={"id":3}"#];
    assert_eq!(read(r#"[{"id":1},null,{"id":3}]"#), expected);
}

#[test]
fn another_encoding_is_named_with_its_place() {
    for (text, place) in [
        (
            &b"{\"id\":1}\n  {\"id\":\"\xc3\xa4\xeb\"}"[..],
            "line 2 is not UTF-8: it has the byte 0xEB in column 11",
        ),
        (b"{\n \"id\": \"\xeb\"\n}", "line 2 is not UTF-8: it has the byte 0xEB in column 9"),
        (b"id,name\n1,a\n2,Zo\xeb\n", "line 3 is not UTF-8: it has the byte 0xEB in column 5"),
        (b"id,Gr\xf6\xdfe\n1,2\n", "line 1 is not UTF-8: it has the byte 0xF6 in column 6"),
    ] {
        assert!(read(text).last().unwrap().contains(place), "{:?}", read(text));
    }
}

#[test]
fn an_endless_record_is_refused() {
    for start in ["{\"id\":\"", "id\n"] {
        let input = start.as_bytes().chain(io::repeat(b'x'));
        let error = Reader::new(input, &Selection::by_key("id")).unwrap().next().unwrap().unwrap_err();
        assert!(error.message.ends_with("longer than the limit of 33 MiB"), "{error}");
    }
    let zeros = Reader::new(io::repeat(0), &Selection::by_key("id")).err().unwrap();
    assert!(zeros.message.starts_with("it is binary, ") && zeros.message.contains("`etcdctl get"), "{zeros}");
}

#[test]
fn a_record_is_read_without_waiting_for_the_next() {
    struct NotYetWritten;
    impl Read for NotYetWritten {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            panic!("the rest of the pipe was waited for")
        }
    }
    for text in ["{\"id\":\"first\"}\n", "id,name\nfirst,a\n"] {
        let mut reader = Reader::new(text.as_bytes().chain(NotYetWritten), &Selection::by_key("id")).unwrap();
        assert_eq!(reader.next().unwrap().unwrap().key, "first");
    }
}

#[test]
fn nested_fields_give_keys_and_values() {
    let text = r#"{"user":{"id":"u1","tags":[1, 2],"a.b":{"c":"d\n"}},"x.y":"flat","x":{"y":"nested"}}"#;
    assert_eq!(read_with(text, &field("user.id", "user.tags")), ["u1=[1, 2]"]);
    assert_eq!(read_with(text, &field("x.y", "user.a.b.c")), ["flat=d\n"]);
    let missing = r#"Record line 1: no field "user.name"; it has user.a.b.c, user.id, user.tags, x.y, x.y"#;
    assert_eq!(read_with(text, &field("user.id", "user.name")), [missing]);
}

#[test]
fn exports_give_their_own_keys_and_values() {
    let etcd = json!({"header": {"cluster_id": 1, "kvs": []}});
    let etcd = etcd
        .to_string()
        .replace("}}", r#"},"kvs":[{"key":"L2E=","version":1,"value":"MQ=="},{"key":"L2I="}],"count":2}"#);
    let consul = "[\n\t{\n\t\t\"key\": \"/a\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"MQ==\"\n\t},{\"key\":\"/b\",\"value\":\"\"}]";
    let own = "{\"key\":\"/a\",\"partitionId\":8,\"valueBase64\":\"MQ==\",\"version\":1}\n\
               {\"keyBase64\":\"L2I=\",\"value\":\"\"}\n{\"positions\":\"x\"}\n";
    for (text, format) in [(etcd.as_str(), Format::Etcd), (consul, Format::Consul), (own, Format::Evenkeel)] {
        for format in [Some(format), None] {
            assert_eq!(
                read_with(text, &Selection { format, ..Selection::default() }),
                ["/a=1", "/b="],
                "{text}"
            );
        }
    }
    let as_format =
        |text, format| read_with(text, &Selection { format: Some(format), ..Selection::default() });
    let sorted = format!("{:#}", etcd.parse::<Value>().unwrap());
    assert_eq!(as_format(sorted.as_str(), Format::Etcd), ["/a=1", "/b="]);
    assert_eq!(as_format(own, Format::Etcd), ["Input line 1: not the output of `etcdctl get -w json`"]);
    let plain = as_format(r#"{"key":"a","value":"1"}"#, Format::Consul).concat();
    assert!(plain.starts_with(r#"Flags line 1: field "value" is not Base64"#), "{plain}");
    assert!(
        as_format(r#"{"event":"delete","key":"a","value":""}"#, Format::Evenkeel)[0].starts_with("Record ")
    );
    assert!(read(&etcd)[0].starts_with("Flags it is an export of etcd; --format etcd"));
    for (text, store) in [(own, "evenkeel"), (consul, "consul")] {
        let refusal = read_with(text, &Selection::by_key("key")).concat();
        assert!(
            refusal.contains(&format!("an export of {store}")) && refusal.contains("--format json"),
            "{refusal}"
        );
        let as_json = Selection { format: Some(Format::Json), ..Selection::by_key("key") };
        assert!(read_with(text, &as_json)[0].starts_with("/a={"));
    }
}

#[test]
fn base64_of_other_stores_is_decoded_or_named() {
    let over_http = r#"[{"LockIndex":0,"Key":"a/","Flags":0,"Value":null,"CreateIndex":4,"ModifyIndex":4},
        {"LockIndex":0,"Key":"a/b","Flags":0,"Value":"Z3JlZW4=","CreateIndex":5,"ModifyIndex":5}]"#;
    let only_kvs = r#"[{"key":"YS8=","mod_revision":2},{"key":"YS9i","mod_revision":3,"value":"Z3JlZW4="}]"#;
    for (text, key, store) in [(over_http, "Key", "consul"), (only_kvs, "key", "etcd")] {
        assert_eq!(read_with(text, &Selection::default()), ["a/=", "a/b=green"]);
        assert!(read_with(text, &Selection::by_key(key)).concat().contains(&format!("export of {store}")));
    }
    let without_flags = r#"[{"key":"a/b","value":"Z3JlZW4="}]"#;
    assert!(read_with(without_flags, &Selection::default())[0].contains("--format consul"));
    let consul = Selection { format: Some(Format::Consul), ..Selection::default() };
    assert_eq!(read_with(without_flags, &consul), ["a/b=green"]);
    assert!(!read_with(r#"{"key":"a/b","value":"green"}"#, &Selection::default())[0].contains("consul"));
}

#[test]
fn a_partial_export_of_etcd_needs_a_flag() {
    let export = |rest: &str| {
        format!(r#"{{"header":{{"cluster_id":1}},"kvs":[{{"key":"YQ=="}},{{"key":"Yg=="{rest}}}"#)
    };
    let whole = export(r#","value":"MQ=="}],"more":false,"count":2"#);
    let limited = export(r#","value":"MQ=="}],"more":true,"count":6"#);
    for format in [None, Some(Format::Etcd)] {
        let read = |text: &str, as_written| {
            read_with(text, &Selection { format, as_written, ..Selection::default() })
        };
        assert_eq!(read(&whole, false), ["a=", "b=1"]);
        for text in [
            limited.clone(),
            limited.replace(',', ",\r\n  ").replace(':', ": "),
            format!("{limited}\n{whole}"),
        ] {
            let last = read(&text, false).pop().unwrap();
            assert!(last.starts_with("Input ") && last.contains("without --limit"), "{text}: {last}");
        }
        assert_eq!(read(&limited, true), ["a=", "b=1"]);
        // No record comes before the refusal.
        let keys = export(r#"}],"count":2"#);
        assert!(read(&keys, false)[0].starts_with("Input its keys have no values"));
        assert_eq!(read(&keys, true), ["a=", "b="]);
        assert_eq!(read(r#"{"header":{"cluster_id":1}}"#, false), [""; 0]);
    }
}

#[test]
fn tables_are_read_as_spreadsheets_save_them() {
    for text in [
        "id,name\n007,Zoë\nb,\n",
        "id;name\r\n;\r\n007;Zoë\r\nb;\r\n",
        "id\tname\r007\tZoë\rb\t",
        "sep=:\nid:name\n007:Zoë\nb:\n",
        "\"sep=;\"\n\"id\";\"name\"\n\"007\";\"Zoë\"\n\"b\";\"\"\n",
        "People, as of today\n\nid|name\n007|Zoë\n  \nb|\n",
        "id, name\n007, \"Zoë\" \nb, \n",
        "id,name,,\n007,Zoë,,,\nb,\n",
        "id,name\n007,Zoë\n\u{feff}id,name\nb,\n",
    ] {
        assert_eq!(read(text), [r#"007={"id":"007","name":"Zoë"}"#, r#"b={"id":"b","name":""}"#], "{text}");
    }
    assert_eq!(
        read(",\"unit\nprice\",id\n0, 5\" ,a"),
        [r#"a={"column 1":"0","unit\nprice":" 5\" ","id":"a"}"#]
    );
    assert_eq!(read("id\na\nid\n"), [r#"a={"id":"a"}"#, r#"id={"id":"id"}"#]);
    assert!(remark("People\nid,name\n1,a\n", "id").unwrap().starts_with("the header is line 2"));
    assert_eq!(remark("sep=,\n,\nid,name\n1,a\n", "id"), None);
}

#[test]
fn a_bad_table_is_never_misread() {
    for (text, expected) in [
        ("id,n\n\n1,\"a\n2,b\n", "Input line 3: a quote is never closed; --no-quotes reads quotes as text"),
        (
            "id,n\n1,\"a\n2,\"b\"\n",
            "Input line 2: a quote is not closed in its cell; --no-quotes reads quotes as text",
        ),
        (
            "id,n\n1,\"a\"b\n",
            "Record line 2: text follows a closing quote; write a quote within quotes as \"\"; --no-quotes reads quotes as text",
        ),
        ("id,n\r\n1,2,5\r\n", "Record line 2: it has 3 cells, but the header has 2"),
        ("id,n\n1;2\n", "Record line 2: it has 1 cell, but the header has 2"),
        ("id,n\n,2\n", "Record line 2: column \"id\" is empty, so the row has no key"),
        ("id,n,n\n1,2,3\n", "Input line 1: two columns are named n; rename one"),
        (
            "Title\nNo;n\n1;2\n",
            "Input not JSON, and no table with a column \"id\": line 2 has the columns No, n",
        ),
    ] {
        assert_eq!(read(text), [expected]);
    }
    assert_eq!(read_with("id,n\n", &field("id", "m")), ["Input line 1: no column \"m\"; it has id, n"]);
}

/// Rows of a key and two more cells, with every character that a format must quote or escape.
fn random_rows(random: &mut StdRng) -> Vec<[String; 3]> {
    let characters: Vec<char> = "ab1 ,;|\t\"\\\n\r{}[]:ë😀".chars().collect();
    let count = random.random_range(1..8);
    let mut text =
        || (0..random.random_range(0..6)).filter_map(|_| characters.choose(random)).collect::<String>();
    (0..count).map(|row| [format!("k{row}{}", text()), text(), text()]).collect()
}

fn as_json(objects: &[Value], random: &mut StdRng) -> String {
    let joined = |is_pretty: bool, between: &str| {
        let text = |object: &Value| if is_pretty { format!("{object:#}") } else { object.to_string() };
        objects.iter().map(text).collect::<Vec<_>>().join(between)
    };
    let text = match random.random_range(0..6) {
        0 => joined(false, "\n \n"),
        1 => joined(random.random(), ""),
        2 => joined(true, "\n"),
        3 => format!("[\n{}\n]", joined(false, ",\n")),
        4 => format!("{:#}", json!(objects)),
        _ => json!(objects).to_string(),
    };
    let text = text + ["", "\n", "\n\n"].choose(random).unwrap();
    text.replace('\n', ["\n", "\r\n"].choose(random).unwrap())
}

fn as_table(rows: &[[String; 3]], random: &mut StdRng) -> String {
    let separator = *[",", ";", "\t", "|"].choose(random).unwrap();
    let end = *["\n", "\r\n", "\r"].choose(random).unwrap();
    let quotes_all: bool = random.random();
    let cell = |text: &String| {
        let is_quoted = quotes_all || text.contains(separator) || text.contains(['"', '\r', '\n']);
        if is_quoted { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.clone() }
    };
    let mut lines = Vec::new();
    lines.extend(random.random::<bool>().then(|| format!("sep={separator}")));
    lines.extend(random.random::<bool>().then(|| format!("A title{}", separator.repeat(2))));
    for row in [["id", "name", "note"].map(String::from)].iter().chain(rows) {
        lines.push(row.iter().map(cell).collect::<Vec<_>>().join(separator));
        lines.extend(random.random_bool(0.2).then(|| separator.repeat(random.random_range(0..4))));
    }
    lines.join(end) + if random.random() { end } else { "" }
}

/// The text in a random encoding, perhaps compressed.
fn saved(text: &str, random: &mut StdRng) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    let bytes: Vec<u8> = match random.random_range(0..4) {
        0 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        1 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        2 => marked.into(),
        _ => text.into(),
    };
    if random.random() {
        return bytes;
    }
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&bytes).unwrap();
    gzip.finish().unwrap()
}

/// Delivers a few bytes at a time, as a slow pipe does.
struct Trickle(io::Cursor<Vec<u8>>, usize);

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(self.1);
        self.0.read(&mut buffer[..length])
    }
}

#[test]
fn variants_give_the_clean_files_records() {
    let records = |input: Trickle, seed| -> Vec<_> {
        let items = Reader::new(input, &Selection { as_written: true, ..Selection::by_key("id") })
            .and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let items = items.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        items.into_iter().map(|item| (item.key, item.value)).collect()
    };
    for seed in 0..500 {
        let random = &mut StdRng::seed_from_u64(seed);
        let rows = random_rows(random);
        let objects: Vec<Value> =
            rows.iter().map(|[id, name, note]| json!({"id": id, "name": name, "note": note})).collect();
        let expected: Vec<_> = rows
            .iter()
            .zip(&objects)
            .map(|(row, object)| (row[0].clone().into(), object.to_string().into()))
            .collect();
        let clean = objects.iter().map(|object| format!("{object}\n")).collect();
        for text in [clean, as_json(&objects, random), as_table(&rows, random)] {
            let input =
                Trickle(io::Cursor::new(saved(&text, random)), *[1, 7, usize::MAX].choose(random).unwrap());
            assert_eq!(records(input, seed), expected, "seed {seed}: {text:?}");
        }
    }
}

#[test]
fn damaged_input_ends_without_a_panic() {
    for seed in 0..1000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let rows = random_rows(random);
        let objects: Vec<Value> =
            rows.iter().map(|[id, name, _]| json!({"id": id, "a": {"b": [name]}})).collect();
        let mut bytes =
            if random.random() { as_json(&objects, random) } else { as_table(&rows, random) }.into_bytes();
        for _ in 0..random.random_range(1..4) {
            *bytes.choose_mut(random).unwrap() = *b"\"\\{}[],\n\r\xef\0".choose(random).unwrap();
        }
        let Ok(reader) = Reader::new(io::Cursor::new(bytes.clone()), &Selection::by_key("id")) else {
            continue;
        };
        assert!(reader.take(bytes.len() + 1).count() <= bytes.len(), "seed {seed}");
    }
}

#[test]
fn the_evident_reading_is_taken() {
    for text in [
        "ID,N,x\na,1,id\nb,2,\n",
        "sep=;\nid;n\na;1\nsep=;\nid;n\nb;2\n",
        "Stock,\nid,n\na,1\nStock,\nid,n\nb,2\n",
        "| id | n |\n|:---|--:|\n| a  | 1 |\n| b  | 2 |\n",
        "id  , n\na   , 1\nb   , 2\n",
        "id,x,n,x\na,,1,\nb,,2,\n",
        "id,n\na,1,\nb,2,\n",
    ] {
        assert_eq!(read_with(text, &field("id", "n")), ["a=1", "b=2"], "{text}");
    }
}

#[test]
fn a_row_above_the_header_is_bad_unless_it_can_only_be_a_title() {
    for text in [
        "By,id,\n,,\nid,n,x\na,1,\nb,2,\n",
        "id\nid;n\na;1\nb;2\n",
        "Report,id\nid,n,x\na,1,\nb,2,\n",
        "Report,id\nas of today\nid,n\na,1\nb,2\n",
        "id\nas of today\nid;n\na;1\nb;2\n",
        "c,3\nid,n\na,1\nb,2\n",
    ] {
        let found = read_with(text, &field("id", "n"));
        assert!(
            found[0].starts_with("GoodData line 1: ") && found[0].contains("--skip-bad"),
            "{text}: {found:?}"
        );
        assert_eq!(found[1..], ["a=1", "b=2"], "{text}");
    }
    assert!(read("a\nid\nz\n")[0].starts_with("GoodData line 1: "));
}

#[test]
fn a_key_is_trimmed_or_kept_only_on_request() {
    for key in [" a\u{a0}", "a ", "=\"a\""] {
        let text = format!("n,id\n1,{key}\n");
        let refusal = read_with(&text, &field("id", "n")).concat();
        assert!(refusal.starts_with("Flags line 2: ") && refusal.contains("--trim-keys"), "{refusal}");
        assert_eq!(read_with(&text, &Selection { trim_keys: true, ..field("id", "n") }), ["a=1"]);
        assert_eq!(
            read_with(&text, &Selection { as_written: true, ..field("id", "n") }),
            [format!("{key}=1")]
        );
    }
}

#[test]
fn letter_case_chooses_among_columns() {
    assert!(read("ID,Id\na,b\n")[0].contains("several columns match"));
    assert_eq!(read_with("ID,Id\na,b\n", &field("Id", "ID")), ["b=a"]);
}

#[test]
fn doubtful_records_need_a_flag() {
    for (text, expected) in [
        ("id,n\na,1\nb,2\nSum:,3\n", "line 4: its key looks like that of a total"),
        ("id,n\na,1\nPage 1 of 2,\n", "line 3: its key looks"),
        ("id,n\na,1\nn,id\n", "line 3: it looks like another header"),
        ("id,n\na,\"1\nb,2\"\n", "line 2: a quote joins 2 lines"),
        ("id,n,x\na,1,\nb,1,5,\n", "line 3: it has 4 cells"),
        ("id,n,x\na,1,2\nb,1", "line 3: it has 2 cells"),
        ("id;n\n4,1E+12;1\n", "line 2: its key is in scientific"),
        (r#"{"id":7.0,"n":1}"#, "key 7.0"),
        (r#"{"id":1,"n":[{"id":2}]}"#, "--records n"),
    ] {
        let last = |as_written| read_with(text, &Selection { as_written, ..field("id", "n") }).pop().unwrap();
        assert!(last(false).contains(expected) && last(false).ends_with("--as-written"), "{}", last(false));
        assert!(!last(true).contains("line"), "{}", last(true));
    }
}

#[test]
fn flags_name_what_cannot_be_detected() {
    let rows = Selection { records: Some("rows".into()), ..field("id", "n") };
    assert_eq!(read_with(r#"{"a":[1],"rows":[{"id":1,"n":2}],"z":null} {"rows":[]}"#, &rows), ["1=2"]);
    assert!(read_with(r#"{"items":[]}"#, &rows)[0].ends_with("correct --records"));
    assert_eq!(
        read_with("id\tn\na\t\"b\" c\n", &Selection { no_quotes: true, ..field("id", "n") }),
        ["a=\"b\" c"]
    );
    let encoding = evenkeel_input::Encoding::for_label(b"cp1252");
    assert_eq!(read_with(b"id,n\n\xeb,\x80\n", &Selection { encoding, ..field("id", "n") }), ["ë=€"]);
}

#[test]
fn a_title_with_the_keys_name_yields_only_to_a_better_header() {
    for (text, first_key) in [
        ("Report,id,\nid,name,size\na,x,y\n", "a"),
        ("Report,id\nid,count\na,1\n", "a"),
        ("Report,id,2026-01-01\nid,count\na,1\n", "a"),
        ("Sorted by,id\nid,name\na,x\n", "a"),
        ("Report,id\n\nid,name\na,x\n", "a"),
        ("id,kind,size\nb,id,large\na,x,small\n", "b"),
        ("id,kind,size\nb,id,1\na,x,2\n", "b"),
        ("id,n\nb,x\nid,n,size\na,x,1\n", "b"),
    ] {
        let first = read(text).into_iter().find(|found| !found.starts_with("GoodData line 1: ")).unwrap();
        assert!(first.starts_with(&format!("{first_key}=")), "{text}: {first}");
    }
}

#[test]
fn a_record_that_expires_becomes_permanent_only_on_request() {
    let own = r#"{"key":"a","partitionId":1,"ttlMs":5000,"value":"1","version":1}"#;
    let etcd = r#"{"header":{"cluster_id":1},"kvs":[{"key":"YQ==","value":"MQ==","lease":7}]}"#;
    for (text, selection) in [
        (own, field("key", "value")),
        (etcd, Selection::default()),
        (r#"[{"Key":"a","Flags":0,"Value":"MQ==","Session":"7"}]"#, Selection::default()),
        (r#"[{"key":"a","flags":3304740253564472344,"value":"MQ=="}]"#, Selection::default()),
    ] {
        let refusal = read_with(text, &selection).concat();
        assert!(refusal.starts_with("GoodData ") && refusal.contains("--permanent"), "{refusal}");
        assert_eq!(read_with(text, &Selection { permanent: true, ..selection }), ["a=1"]);
    }
    let mut reader = Reader::new(own.as_bytes(), &Selection::default()).unwrap();
    assert_eq!(reader.next().unwrap().unwrap().ttl_ms, 5_000);
    assert!(read_with(own.replace("5000", "5"), &Selection::default())[0].contains("ttlMs"));
}

#[test]
fn etcds_keys_without_values_are_refused_in_any_wrapping() {
    let record = r#"{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1}"#;
    for text in [format!("{record}\n{record}\n"), format!("[{record}]")] {
        let refusal = read_with(&text, &Selection::default()).concat();
        assert!(refusal.starts_with("Input ") && refusal.contains("without --keys-only"), "{refusal}");
        let as_written = Selection { as_written: true, ..Selection::default() };
        assert_eq!(read_with(&text, &as_written)[0], "a=");
        // From a slow pipe.
        for end in 0..text.len() {
            assert!(matches!(
                layout::detect(&text.as_bytes()[..end], false, &Selection::default()),
                Ok(None)
            ));
        }
    }
}

#[test]
fn an_export_is_not_read_as_that_of_another_store() {
    let selection = Selection { format: Some(Format::Evenkeel), ..Selection::default() };
    let refusal = read_with(r#"[{"key":"a","flags":0,"value":"aGk="}]"#, &selection).concat();
    assert!(refusal.starts_with("Flags ") && refusal.contains("leave out --format"), "{refusal}");
}

#[test]
fn consuls_flags_are_dropped_only_on_request() {
    let text = r#"[{"key":"a","flags":42,"value":"MQ=="}]"#;
    assert!(read_with(text, &Selection::default())[0].ends_with("--as-written"));
    assert_eq!(read_with(text, &Selection { as_written: true, ..Selection::default() }), ["a=1"]);
}

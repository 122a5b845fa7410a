//! Maps, and exports whose values are not encoded.

use super::*;

fn read_map(text: &str) -> Vec<String> {
    read_with(text, &Selection { format: Some(Format::Map), ..Selection::default() })
}

#[test]
fn each_member_of_a_map_is_a_record() {
    let expected = ["shop/host=db \"1\"", "port=1.50", "on=true", r#"é={"a":[1,"b c"]}"#];
    for text in [
        r#"{"shop/host":"db \"1\"","port":1.50,"on":true,"\u00e9":{"a":[1,"b c"]}}"#,
        "\u{feff}{\r\n\t\"shop/host\" : \"db \\\"1\\\"\",\r\n\t\"port\":\r\n1.50\t,\r\n\t\"on\": true\r\n}\n{}\n\
         {\"é\": {\n  \"a\": [1, \"b c\"]\n}}",
    ] {
        assert_eq!(read_map(text), expected, "{text}");
    }
}

#[test]
fn only_a_single_object_is_advised_to_be_a_map() {
    for (text, is_advised) in
        [("{\n\"a\": 1\n}\n", true), ("{\"a\":1}\n{\"a\":2}", false), ("[{\"a\":1}]", false)]
    {
        let refusal = read_with(text, &Selection::default()).concat();
        assert!(refusal.starts_with("Flags "), "{refusal}");
        assert_eq!(refusal.contains("--format map"), is_advised, "{refusal}");
    }
}

#[test]
fn a_broken_map_is_refused_at_its_line() {
    for (text, expected) in [
        ("[{\"a\":1}]", "Input line 1: not a JSON object"),
        ("{\n\"a\" 1}", "Input line 2: not JSON: expected `:`"),
        ("{\n7 : 1}", "Input line 2: not JSON: a key must be a string"),
        ("{\n\"a\": yes}", "Input line 2: not JSON: expected value at column 6"),
        ("{\n\"a\": 1,\n", "Input line 3: the input ends inside its JSON"),
        ("{\n\"\": 1}", "Record line 2: its key is empty"),
    ] {
        let read = read_map(text);
        assert!(read.last().unwrap().starts_with(expected), "{text}: {read:?}");
    }
}

#[test]
fn plain_values_in_an_export_are_never_decoded_or_skipped() {
    let consul = |value: &str| format!(r#"[{{"Key":"a","Flags":0,"Value":{value},"Session":""}}]"#);
    let as_json = |key, value| Selection { format: Some(Format::Json), ..field(key, value) };
    for value in [r#""db.example.net""#, r#""true""#, r#""8080""#, "8080"] {
        let refusal = read_with(consul(value), &Selection::default()).concat();
        assert!(refusal.starts_with("Flags "), "{refusal}");
        assert!(refusal.contains("--format json --key Key --value Value"), "{refusal}");
        assert_eq!(
            read_with(consul(value), &as_json("Key", "Value")),
            [format!("a={}", value.trim_matches('"'))]
        );
    }
    let as_written = Selection { as_written: true, ..Selection::default() };
    assert_eq!(read_with(consul(r#""true""#), &as_written), ["a=\u{fffd}\u{fffd}\u{fffd}"]);
    let locked = consul(r#""x""#).replace(r#""Session":"""#, r#""Session":"7""#);
    assert!(read_with(locked, &as_json("Key", "Value"))[0].contains("belongs to a session"));

    let etcd = r#"{"header":{"cluster_id":1},"kvs":[{"key":"/a","mod_revision":2,"value":"true"}]}"#;
    let refusal = read_with(etcd, &Selection::default()).concat();
    assert!(refusal.contains("--format json --records kvs --key key --value value"), "{refusal}");
    assert_eq!(
        read_with(etcd, &Selection { records: Some("kvs".into()), ..as_json("key", "value") }),
        ["/a=true"]
    );
}

//! Lets any type that derives `Deserialize` accept the usual spellings of its values.

use std::fmt;

use serde::de::value::{SeqDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor};

use crate::value::{BOOL, Expected, parse_bool, parse_integer, parse_size, same_name};

/// Wraps the deserializer of a self-describing format, such as JSON or TOML.
///
/// At any depth, a boolean or a number may be written as text, a list as text with commas, a size may have a
/// unit, and an enum's name may be in any case. Enums must have no fields, and the result must not borrow from the input.
pub struct Lenient<T> {
    inner: T,
    sizes: Sizes,
}

impl<D> Lenient<D> {
    /// `is_size` tells by a field's name whether it is a number of bytes.
    pub fn new(deserializer: D, is_size: fn(&str) -> bool) -> Self {
        Self { inner: deserializer, sizes: Sizes { is_size, here: false } }
    }
}

/// Which fields are sizes, and whether the current one is.
#[derive(Clone, Copy)]
struct Sizes {
    is_size: fn(&str) -> bool,
    here: bool,
}

impl Sizes {
    fn wrap<T>(self, inner: T) -> Lenient<T> {
        Lenient { inner, sizes: self }
    }
}

/// What the type that is being read has asked for.
#[derive(Clone, Copy)]
enum Wanted {
    Anything,
    Bool,
    Integer,
    Float,
    List,
    Variant(&'static [&'static str]),
}

macro_rules! wanting {
    ($wanted:expr => $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.deserialize_any(Converter { visitor, wanted: $wanted, sizes: self.sizes })
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Lenient<D> {
    type Error = D::Error;

    wanting!(Wanted::Anything => deserialize_any);
    wanting!(Wanted::Bool => deserialize_bool);
    wanting!(Wanted::List => deserialize_seq);
    wanting!(Wanted::Float => deserialize_f32 deserialize_f64);
    wanting!(Wanted::Integer => deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    wanting!(Wanted::Integer => deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_option(Converter { visitor, wanted: Wanted::Anything, sizes: self.sizes })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_any(Converter {
            visitor,
            wanted: Wanted::Variant(variants),
            sizes: self.sizes,
        })
    }

    serde::forward_to_deserialize_any! {
        char str string bytes byte_buf unit unit_struct tuple tuple_struct map struct identifier ignored_any
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Lenient<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.sizes.wrap(deserializer))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Lenient<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.sizes.wrap(seed))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Lenient<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(KeySeed { seed, sizes: &mut self.sizes })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.sizes.wrap(seed))
    }
}

/// Notes whether a key names a size. The format calls it, and so can tell where an unknown key is.
struct KeySeed<'a, S> {
    seed: S,
    sizes: &'a mut Sizes,
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let key: String = serde::Deserialize::deserialize(deserializer)?;
        self.sizes.here = (self.sizes.is_size)(&key);
        let of_key = Sizes { here: false, ..*self.sizes };
        self.seed.deserialize(of_key.wrap(StrDeserializer::<D::Error>::new(&key)))
    }
}

/// Converts what the format found into what `visitor` wants.
struct Converter<V> {
    visitor: V,
    wanted: Wanted,
    sizes: Sizes,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Converter<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        let invalid = |Expected(what): Expected| E::invalid_value(Unexpected::Str(text), &what);
        match self.wanted {
            Wanted::Anything => self.visitor.visit_str(text),
            Wanted::Bool => self.visitor.visit_bool(parse_bool(text).map_err(invalid)?),
            Wanted::List => self.visit_seq(SeqDeserializer::new(text.split(',').map(str::trim))),
            Wanted::Float => {
                self.visitor.visit_f64(text.trim().parse().map_err(|_| invalid(Expected("a number")))?)
            }
            Wanted::Integer => {
                let number = match parse_integer(text) {
                    Err(_) if self.sizes.here => parse_size(text).map(i128::from),
                    number => number,
                };
                let number = number.map_err(invalid)?;
                match (u64::try_from(number), i64::try_from(number)) {
                    (Ok(number), _) => self.visitor.visit_u64(number),
                    (_, Ok(number)) => self.visitor.visit_i64(number),
                    _ => Err(E::invalid_value(Unexpected::Str(text), &self)),
                }
            }
            Wanted::Variant(names) => {
                let name = names.iter().copied().find(|name| same_name(name, text)).unwrap_or(text);
                self.visitor.visit_enum(StrDeserializer::<E>::new(name))
            }
        }
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<V::Value, E> {
        match (self.wanted, number) {
            (Wanted::Bool, 0 | 1) => self.visitor.visit_bool(number == 1),
            (Wanted::Bool, _) => Err(E::invalid_value(Unexpected::Unsigned(number), &BOOL.0)),
            _ => self.visitor.visit_u64(number),
        }
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<V::Value, E> {
        match u64::try_from(number) {
            Ok(number) => self.visit_u64(number),
            Err(_) => self.visitor.visit_i64(number),
        }
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<V::Value, E> {
        self.visitor.visit_f64(number)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<V::Value, E> {
        self.visitor.visit_bool(value)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.visitor.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.visitor.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.visitor.visit_some(self.sizes.wrap(deserializer))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_seq(self.sizes.wrap(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_map(self.sizes.wrap(entries))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Request {
        on: bool,
        count: u8,
        bytes: Option<u64>,
        ratio: f64,
        name: String,
        scheme: Option<Scheme>,
        targets: BTreeMap<u32, i64>,
        nested: Vec<Request>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    enum Scheme {
        RoundRobin,
    }

    fn read(json: &str) -> Result<Request, String> {
        let mut json = serde_json::Deserializer::from_str(json);
        Request::deserialize(Lenient::new(&mut json, |field| field == "bytes"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn other_spellings_give_the_same_value_at_any_depth() {
        let exact = r#"{"on":true,"count":7,"bytes":2048,"ratio":0.5,"name":"1","scheme":"round-robin","targets":{"3":-1}}"#;
        let loose = r#"{"on":"Yes","count":"7","bytes":"2KiB","ratio":"0.5","name":"1","scheme":"ROUND_ROBIN","targets":{"3":"-1"}}"#;
        let expected = || serde_json::from_str::<Request>(exact).unwrap();
        assert_eq!(read(exact), Ok(expected()));
        assert_eq!(read(&format!(r#"{{"nested":[{loose}]}}"#)).unwrap().nested, [expected()]);
        assert_eq!(read(r#"{"on":0,"bytes":null}"#), Ok(Request::default()));
    }

    #[test]
    fn wrong_values_stay_errors() {
        for (json, expected) in [
            (r#"{"bytes":1,"count":"1B"}"#, "expected a whole number"),
            (r#"{"count":"256"}"#, "expected u8"),
            (r#"{"count":1.5}"#, "expected u8"),
            (r#"{"bytes":"lots"}"#, "expected a size"),
            (r#"{"bytes":"99999999999999999999"}"#, "expected u64"),
            (r#"{"on":2}"#, "expected true or false"),
            (r#"{"name":1}"#, "expected a string"),
            (r#"{"scheme":"random"}"#, "unknown variant `random`"),
            (r#"{"COUNT":1}"#, "unknown field `COUNT`"),
            (r#"{"count":1,"count":2}"#, "duplicate field `count`"),
        ] {
            let error = read(json).unwrap_err();
            assert!(error.contains(expected), "{json}: {error}");
        }
    }
}

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fmt::Debug;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use serde::Deserialize;

use super::*;

#[derive(Clone, Serialize, Deserialize, PartialEq, Debug)]
enum Command {
    Clear,
    Add { item: String, count: u32 },
}

fn add() -> Command {
    Command::Add { item: "tea".to_owned(), count: 300 }
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(value, &mut bytes).unwrap();
    bytes
}

fn read_to_end<T: Serialize + DeserializeOwned>(mut bytes: &[u8]) -> io::Result<T> {
    read_state(&mut bytes, StateRules::DEFAULT)
}

/// Logs and snapshots hold these bytes, so no update of a dependency may change them.
#[test]
fn the_encoding_matches_its_fixed_vectors() {
    assert_eq!(encoded(&Command::Clear), &b"\xa5Clear"[..]);
    let bytes = b"\x81\xa3Add\x82\xa4item\xa3tea\xa5count\xcd\x01\x2c";
    assert_eq!(encoded(&add()), &bytes[..]);
    assert_eq!(decode::<Command>(bytes).unwrap(), add());
    assert_eq!(encoded(&(None::<u8>, -1, true, [7_u8])), &b"\x94\xc0\xff\xc3\x91\x07"[..]);
    assert_eq!(encoded(&Ok::<u8, ()>(1)), &b"\x81\xa2Ok\x01"[..]);
}

#[test]
fn a_later_build_may_reorder_variants_and_add_a_field_with_a_default() {
    #[derive(Deserialize, PartialEq, Debug)]
    enum Later {
        Add {
            #[serde(default)]
            is_urgent: bool,
            count: u64,
            item: String,
        },
        Clear,
    }
    let expected = Later::Add { is_urgent: false, count: 300, item: "tea".to_owned() };
    assert_eq!(decode::<Later>(&encoded(&add())).unwrap(), expected);
    assert_eq!(decode::<Later>(&encoded(&Command::Clear)).unwrap(), Later::Clear);
}

#[test]
fn a_stream_must_hold_exactly_one_value() {
    let bytes = encoded(&add());
    assert_eq!(read_to_end::<Command>(&bytes[..]).unwrap(), add());
    assert!((0..bytes.len()).all(|end| read_to_end::<Command>(&bytes[..end]).is_err()));
    assert!(read_to_end::<Command>(&[&bytes[..], b"x"].concat()[..]).is_err());
}

#[test]
fn a_command_that_is_nested_too_deeply_is_refused() {
    #[derive(Serialize, Deserialize)]
    enum Condition {
        True,
        Not(Box<Condition>),
    }
    let propose = |depth: usize| {
        let command = (0..depth).fold(Condition::True, |inner, _| Condition::Not(Box::new(inner)));
        encode_command(&command, &mut BytesMut::new())
    };
    assert_eq!(propose(COMMAND_DEPTH_MAX), Ok(()));
    assert_eq!(propose(COMMAND_DEPTH_MAX + 1), Err(ProposeError::Unencodable));
}

#[test]
fn a_deeply_nested_state_is_read_again() {
    #[derive(Serialize, Deserialize)]
    struct Tree(Vec<Tree>);
    let write_and_read = || {
        let bytes = encoded(&(0..1500).fold(Tree(Vec::new()), |tree, _| Tree(vec![tree])));
        assert_eq!(encoded(&read_to_end::<Tree>(&bytes[..]).unwrap()), bytes);
    };
    let thread = std::thread::Builder::new().stack_size(64 << 20).spawn(write_and_read);
    thread.unwrap().join().unwrap();
}

#[test]
fn an_error_of_the_output_keeps_its_kind() {
    let error = write_state(u64::MAX, &add(), &mut &mut [0_u8; 4][..]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WriteZero);
}

/// Checks that a value returns unchanged, as a command and as a state.
#[track_caller]
fn check_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) {
    let mut bytes = Vec::new();
    write_state(0, value, &mut bytes).unwrap();
    assert!(read_to_end::<T>(&bytes).unwrap() == *value, "{value:?}");
    assert!(decode::<T>(&bytes).unwrap() == *value, "{value:?}");
}

fn refusal<T: Serialize + DeserializeOwned>(state: &T) -> String {
    write_state(0, state, &mut io::sink()).unwrap_err().to_string()
}

#[derive(Clone, Serialize, Deserialize, PartialEq, Debug)]
struct Field<T> {
    value: T,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Flattened<T> {
    #[serde(flatten)]
    inner: Field<T>,
}

/// Serde reads each of these forms through a buffer of its own.
#[track_caller]
fn check_everywhere<T: Clone + Serialize + DeserializeOwned + PartialEq + Debug>(value: T) {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    #[serde(tag = "type")]
    enum Tagged<T> {
        Only { value: T },
    }
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    #[serde(tag = "type", content = "content")]
    enum Adjacent<T> {
        Only(T),
    }
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    #[serde(untagged)]
    enum Untagged<T> {
        Only(T),
    }
    check_round_trip(&(
        Tagged::Only { value: value.clone() },
        Adjacent::Only(value.clone()),
        Untagged::Only(value.clone()),
        Flattened { inner: Field { value: value.clone() } },
        value,
    ));
}

#[derive(Clone, Serialize, Deserialize, PartialEq, Debug)]
struct Empty;

#[test]
fn values_return_unchanged_also_within_tagged_enums_and_flattened_structs() {
    check_everywhere((
        "10.0.0.1:80".parse::<std::net::SocketAddr>().unwrap(),
        [None, Some(None), Some(Some(None)), Some(Some(Some(1)))],
        (Some(()), Some(Empty), Empty, 'é', f32::INFINITY, 0.1),
        BTreeMap::from([((1, -2), Ok(Command::Clear)), ((3, 4), Err(add()))]),
        CString::new(vec![0xff; 100_000]).unwrap(),
        Some(serde_json::Value::Null),
    ));
    check_round_trip(&([0, u128::MAX], [i128::MIN, -1, 1 << 63, i128::MAX]));
}

#[test]
fn numbers_and_lengths_of_every_width_are_plain_message_pack() {
    let lengths = [0, 15, 16, 31, 32, 255, 256, 65_535, 65_536];
    let value = (
        (0..64).map(|bits| (1_u64 << bits, -1_i64 << bits)).collect::<Vec<_>>(),
        lengths.map(|length| ("x".repeat(length), CString::new(vec![1; length]).unwrap())),
        lengths.map(|length| vec![true; length]),
        lengths.map(|length| (0..length).map(|key| (key, ())).collect::<BTreeMap<_, _>>()),
    );
    assert!(encoded(&value) == rmp_serde::to_vec_named(&value).unwrap());
    check_round_trip(&value);
}

#[test]
fn the_extensions_match_their_fixed_vectors() {
    assert_eq!(encoded(&Some(())), b"\xd4\x01\0\xc0");
    let flattened = Flattened { inner: Field { value: 7 } };
    assert_eq!(encoded(&flattened), b"\xd4\x03\0\xa5value\x07\xd4\x04\0");
    assert_eq!(encoded(&u128::MAX), [&b"\xd8\x05"[..], &[0xff; 16]].concat());
    assert_eq!(decode::<Vec<u8>>(b"\xd4\x02\0\x07\xd4\x04\0").unwrap(), [7]);
}

#[test]
fn a_variant_or_a_struct_may_get_its_first_field() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum Later {
        Clear {
            #[serde(default)]
            prefix: String,
        },
    }
    let earlier = (Command::Clear, Empty);
    let later = (Later::Clear { prefix: String::new() }, Field { value: None::<u8> });
    assert_eq!(decode(&encoded(&earlier)).ok().as_ref(), Some(&later));
    assert_eq!(decode(&encoded(&later)).ok(), Some(earlier));
}

/// More elements than a thinned collection keeps, even of one byte each.
const MANY: usize = read_back::KEPT_BYTES_MAX as usize + 10;

#[test]
fn a_state_that_cannot_be_read_back_is_refused_with_its_field() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Account {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    }
    let mut accounts = vec![Account { tags: vec![1] }; MANY / 4];
    accounts.push(Account { tags: Vec::new() });
    let error = refusal(&Field { value: accounts });
    assert!(error.contains("missing field `tags`") && error.contains("Account`, at `value`"));

    let error =
        refusal(&Field { value: Ok::<_, ()>(Flattened { inner: Field { value: 1_u128 } }) });
    assert!(error.contains("u128 is not supported") && error.contains("`value.Ok`"), "{error}");
}

#[test]
fn a_state_that_reads_back_as_another_value_is_refused() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Account {
        #[serde(skip_deserializing)]
        balance: u64,
    }
    let mut accounts = vec![Account { balance: 0 }; MANY / 4];
    write_state(u64::MAX, &accounts, &mut io::sink()).unwrap();

    accounts.push(Account { balance: 1 });
    let error = write_state(u64::MAX, &accounts, &mut io::sink()).unwrap_err().to_string();
    assert!(error.contains("Account") && error.contains("another value"), "{error}");
}

#[test]
fn the_order_of_maps_and_sets_is_no_difference() {
    let set = std::collections::HashSet::<u32>::from_iter(0..1000);
    let map = std::collections::HashMap::<_, _>::from_iter((0..100).map(|key| (key, set.clone())));
    write_state(u64::MAX, &map, &mut io::sink()).unwrap();
}

#[test]
fn reading_back_decodes_every_element_but_keeps_few() {
    static ALIVE: AtomicUsize = AtomicUsize::new(0);
    static ALIVE_MAX: AtomicUsize = AtomicUsize::new(0);
    static DECODED: AtomicUsize = AtomicUsize::new(0);
    #[derive(Serialize, Deserialize)]
    #[serde(from = "String")]
    struct Counted(String);
    impl From<String> for Counted {
        fn from(text: String) -> Counted {
            DECODED.fetch_add(1, Relaxed);
            ALIVE_MAX.fetch_max(ALIVE.fetch_add(1, Relaxed), Relaxed);
            Counted(text)
        }
    }
    impl Drop for Counted {
        fn drop(&mut self) {
            ALIVE.fetch_sub(1, Relaxed);
        }
    }
    let rows = || (0..500).map(|key| (key, Counted::from("x".repeat(10_000))));
    let state = (rows().collect::<Vec<_>>(), rows().collect::<BTreeMap<_, _>>());
    write_state(0, &state, &mut io::sink()).unwrap();
    assert_eq!(DECODED.load(Relaxed), 2000);
    assert!(ALIVE_MAX.load(Relaxed) < 1100, "{ALIVE_MAX:?}");
}

#[test]
fn a_type_that_checks_its_size_is_read_back_whole() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    #[serde(try_from = "(bool, Vec<u8>)")]
    struct Matrix(bool, Vec<u8>);
    impl TryFrom<(bool, Vec<u8>)> for Matrix {
        type Error = &'static str;
        fn try_from((panics, cells): (bool, Vec<u8>)) -> Result<Matrix, Self::Error> {
            assert!(!panics || cells.len() == MANY);
            if cells.len() == MANY { Ok(Matrix(panics, cells)) } else { Err("wrong size") }
        }
    }
    for panics in [false, true] {
        check_round_trip(&Field { value: Matrix(panics, vec![1; MANY]) });
    }
    assert!(refusal(&Field { value: Matrix(false, vec![1; MANY + 1]) }).contains("wrong size"));
}

#[test]
fn a_command_may_borrow_a_text_and_read_bytes_as_an_array() {
    #[derive(Deserialize, PartialEq, Debug)]
    struct Parsed(#[serde(deserialize_with = "parse")] u8);
    fn parse<'de, D: serde::Deserializer<'de>>(input: D) -> Result<u8, D::Error> {
        <&str>::deserialize(input)?.parse().map_err(serde::de::Error::custom)
    }
    assert_eq!(decode(&encoded(&("7", c"ab"))).ok(), Some((Parsed(7), *b"ab")));
}

#[test]
fn a_command_that_reads_back_as_another_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Delete { key: u8 },
        Put { key: u8, value: u8 },
        Get { key: u8 },
    }
    fn propose(command: &(impl Serialize + DeserializeOwned)) -> Result<(), ProposeError> {
        encode_command(command, &mut BytesMut::new())
    }
    assert_eq!(propose(&Untagged::Delete { key: 1 }), Ok(()));
    assert_eq!(propose(&Untagged::Get { key: 1 }), Err(ProposeError::Unencodable));
    assert_eq!(propose(&[Untagged::Put { key: 1, value: 0 }]), Err(ProposeError::Unencodable));
    assert_eq!(propose(&std::collections::HashSet::<u32>::from_iter(0..100)), Ok(()));
}

/// Reads `stored` as a command and as a state of type `T`, and returns the error of both.
#[track_caller]
fn loss<T: Serialize + DeserializeOwned>(
    stored: &serde_json::Value,
    dropped: &'static [&'static str],
) -> Option<String> {
    let bytes = encoded(stored);
    let rules = StateRules { dropped_fields: Some(dropped), ..StateRules::DEFAULT };
    let errors = [decode_command::<T>(&bytes, dropped), read_state(&mut &bytes[..], rules)];
    let [command, state] = errors.map(|read| read.err().map(|error| error.to_string()));
    assert_eq!(command, state);
    state
}

#[test]
fn a_stored_field_that_nothing_reads_is_named_unless_it_is_empty_or_dropped() {
    use serde_json::json;

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Lock { value: u8 },
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Lock {
        #[serde(alias = "value")]
        renamed: u8,
    }
    fn check<T: Serialize + DeserializeOwned>() {
        let stored = |owner| json!({"value": [{"type": "Lock", "value": 1, "owner": owner}]});
        let loss = |owner, dropped| loss::<Field<Vec<T>>>(&stored(owner), dropped);
        for owner in [json!("ana"), json!([0]), json!({"name": true})] {
            let error = loss(owner.clone(), &[]).unwrap();
            assert!(error.contains("the field `value.owner` has a value"), "{error}");
            assert_eq!(loss(owner, &["owner"]), None);
        }
        for owner in [json!(null), json!(0), json!(false), json!(""), json!([]), json!({"n": 0})] {
            assert_eq!(loss(owner, &[]), None);
        }
    }
    check::<Tagged>();
    check::<Lock>();

    let stored = json!({"value": 1, "owner": "ana"});
    assert!(loss::<Flattened<u8>>(&stored, &[]).unwrap().contains("`owner`"));
    assert!(
        loss::<Command>(&json!({"Clear": {"all": true}}), &[]).unwrap().contains("`Clear.all`")
    );
    assert_eq!(loss::<serde_json::Value>(&stored, &[]), None);
}

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::Serialize;

use super::*;

#[derive(Serialize)]
enum Reply {
    Empty,
    Full,
    Count(u32),
    Pair(u8, u8),
    Stock { item: &'static str, count: u32 },
}

/// A text that is serialised through `Display`, in two pieces that are split at the given position.
struct Split(&'static str, usize);

impl Serialize for Split {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (first, second) = self.0.split_at(self.1);
        serializer.collect_str(&format_args!("{first}{second}"))
    }
}

#[test]
fn the_order_of_a_hash_map_or_a_hash_set_does_not_count() {
    // Each map and each set has its own random order.
    let build = || -> HashMap<u32, HashSet<u32>> {
        (0..50).map(|key| (key, (key..key + 50).collect())).collect()
    };
    let one = build();
    let other = build();
    assert!(one.keys().ne(other.keys()) && one[&0].iter().ne(other[&0].iter()));
    assert_eq!(digest(&one), digest(&other));
    let sorted: BTreeMap<u32, BTreeSet<u32>> =
        one.into_iter().map(|(key, set)| (key, set.into_iter().collect())).collect();
    assert_eq!(digest(&sorted), digest(&other));
}

#[test]
fn it_counts_which_key_has_which_value() {
    let map = |entries: [(u8, u8); 2]| digest(&HashMap::from(entries));
    assert_ne!(map([(1, 10), (2, 20)]), map([(1, 20), (2, 10)]));
    assert_ne!(map([(1, 10), (2, 20)]), map([(10, 1), (20, 2)]));
    assert_ne!(map([(1, 10), (2, 20)]), map([(1, 11), (2, 19)]));

    #[derive(Serialize)]
    struct Transfer {
        from: u8,
        to: u8,
    }
    assert_ne!(digest(&Transfer { from: 1, to: 2 }), digest(&Transfer { from: 2, to: 1 }));
}

#[test]
fn different_values_have_different_digests() {
    let digests = [
        digest(&()),
        digest(&None::<u8>),
        digest(&Some(None::<u8>)),
        digest(&Some(0)),
        digest(&false),
        digest(&true),
        digest(&0),
        digest(&1),
        digest(&-1),
        digest(&u64::MAX),
        digest(&(1_u128 << 64)),
        digest(&0.0),
        digest(&1.0),
        digest(""),
        digest("\0"),
        digest("ab"),
        digest("ba"),
        digest("12345678"),
        digest("12345678\0"),
        digest(&("a", "bc")),
        digest(&("ab", "c")),
        digest(&(1, 2)),
        digest(&(2, 1)),
        digest(&Vec::<u8>::new()),
        digest(&vec![0]),
        digest(&vec![0, 0]),
        digest(&vec![1, 1]),
        digest(&vec![0, 2]),
        digest(&vec![vec![1, 2], vec![3, 4]]),
        digest(&vec![vec![1, 3], vec![2, 4]]),
        digest(&BTreeMap::<u8, u8>::new()),
        digest(&BTreeMap::from([(0, 0)])),
        digest(&Ok::<u8, u8>(1)),
        digest(&Err::<u8, u8>(1)),
        digest(&Reply::Empty),
        digest(&Reply::Full),
        digest(&Reply::Count(1)),
        digest(&Reply::Pair(1, 2)),
        digest(&Reply::Pair(2, 1)),
        digest(&Reply::Stock { item: "tea", count: 1 }),
        digest(&Reply::Stock { item: "tea", count: 2 }),
    ];
    assert_eq!(BTreeSet::from(digests).len(), digests.len(), "{digests:x?}");
}

#[test]
fn a_later_build_may_reorder_variants_widen_numbers_and_add_an_empty_field() {
    #[derive(Serialize)]
    enum Later {
        Stock { count: i64, note: Option<u8>, item: String },
        Empty,
    }
    let later = |note| digest(&Later::Stock { count: 3, note, item: "tea".to_owned() });
    assert_eq!(later(None), digest(&Reply::Stock { item: "tea", count: 3 }));
    assert_ne!(later(None), later(Some(0)));
    assert_eq!(digest(&Later::Empty), digest(&Reply::Empty));
    assert_eq!(digest(&f32::NAN), digest(&-f64::NAN));
}

#[test]
fn a_text_has_one_digest_however_it_is_written() {
    let text = "a text of more than three words";
    assert!((0..=text.len()).all(|position| digest(&Split(text, position)) == digest(text)));
}

/// Members with different builds compare these numbers, so they must never change.
#[test]
fn digests_match_their_fixed_vectors() {
    assert_eq!(digest(&42), 0xde44_31fa_3c80_db06);
    assert_eq!(digest("a text of 18 bytes"), 0x272c_84df_5f37_06cc);
    assert_eq!(digest(&(-1, true, 1.5, Some(()), None::<u8>)), 0x57b3_0c46_79ce_1452);
    assert_eq!(digest(&BTreeMap::from([("a", vec![1, 2]), ("b", vec![])])), 0xda7d_0f81_e408_222a);
    assert_eq!(digest(&Reply::Stock { item: "tea", count: 3 }), 0x11b5_b4b7_256c_55ca);
    assert_eq!(digest(&(Reply::Empty, Reply::Count(1), Reply::Pair(1, 2))), 0x580e_17b6_106a_8721);
}

#[test]
fn the_digest_of_a_state_ignores_empty_fields_but_no_entries() {
    use std::collections::BTreeMap;

    use super::state_digest;

    #[derive(serde::Serialize)]
    struct Old {
        sum: u64,
    }
    #[derive(Default, serde::Serialize)]
    struct New {
        sum: u64,
        refunds: (u64, bool, String, Vec<u8>, Option<u8>),
        stock: BTreeMap<u8, u8>,
    }
    let of = |state: New| state_digest(&state).digest;
    let old = state_digest(&Old { sum: 7 }).digest;
    assert_eq!(of(New { sum: 7, ..New::default() }), old);
    assert_ne!(of(New { sum: 8, ..New::default() }), old);
    assert_ne!(of(New { sum: 7, stock: [(0, 0)].into(), ..New::default() }), old);
    assert_ne!(state_digest(&(0, 1)).digest, state_digest(&(1, 0)).digest);
    assert_eq!(state_digest(&vec!["abc"; 10]).bytes, 40);
}

//! Round trips and corruption detection.

use std::collections::BTreeMap;
use std::convert::Infallible;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::{Content, Item, PAGE_BYTES, Reader, WalkError, plan, write};

type Buckets = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

fn fill(buckets: &Buckets) -> impl Fn(&mut Content<'_, Infallible>) -> Result<(), Infallible> {
    move |content| {
        for (name, entries) in buckets {
            content.bucket(name)?;
            for (key, value) in entries {
                content.put(key, value)?;
            }
        }
        Ok(())
    }
}

fn file_of(buckets: &Buckets) -> Vec<u8> {
    let Ok(plan) = plan(fill(buckets));
    let mut file = Vec::new();
    let mut out = |bytes: &[u8]| {
        file.extend_from_slice(bytes);
        Ok(())
    };
    let Ok(()) = write(&plan, &mut out, fill(buckets));
    assert_eq!(file.len() as u64, plan.bytes());
    file
}

fn read(file: &[u8]) -> Result<Buckets, String> {
    let text_of = |error: &dyn std::fmt::Display| error.to_string();
    let reader = Reader::open(file, file.len() as u64).map_err(|error| text_of(&error))?;
    let mut buckets = Buckets::new();
    let mut name = Vec::new();
    let walked = reader.walk::<Infallible>(&mut |item| {
        match item {
            Item::Bucket(begins) => {
                name = begins.to_vec();
                buckets.insert(name.clone(), BTreeMap::new());
            }
            Item::Entry { key, value } => {
                let bucket = buckets.get_mut(&name).expect("its bucket has begun");
                bucket.insert(key.to_vec(), value.to_vec());
            }
        }
        Ok(())
    });
    match walked {
        Ok(()) => Ok(buckets),
        Err(WalkError::Read(error)) => Err(text_of(&error)),
    }
}

fn of_numbers(numbers: std::ops::Range<u64>, value_bytes: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
    numbers.map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; value_bytes])).collect()
}

#[test]
fn trees_of_any_height_round_trip() {
    for entries in [0, 1, 2, 35, 36, 37, 200, 20_000, 40_000] {
        let small = of_numbers(0..3, 5);
        let buckets = Buckets::from([
            (b"a".to_vec(), small.clone()),
            (b"key".to_vec(), of_numbers(0..entries, 80)),
            (b"z".to_vec(), BTreeMap::new()),
        ]);
        assert_eq!(read(&file_of(&buckets)).as_ref(), Ok(&buckets), "{entries} entries");
    }
}

/// Write invariant 4.
#[test]
fn no_branch_page_has_a_single_child() {
    const BRANCH: u16 = 1;
    for entries in (1..400).chain(16_000..16_010) {
        let buckets = Buckets::from([(b"key".to_vec(), of_numbers(0..entries, 3000))]);
        let file = file_of(&buckets);
        let mut at = 0;
        while at < file.len() {
            let number = |from: usize| u16::from_le_bytes([file[at + from], file[at + from + 1]]);
            let (kind, elements, more) = (number(8), number(10), usize::from(number(12)));
            assert!(kind != BRANCH || elements >= 2, "{entries} entries, page {}", at / PAGE_BYTES);
            at += (1 + more) * PAGE_BYTES;
        }
        assert!(read(&file) == Ok(buckets), "{entries} entries");
    }
}

#[test]
fn entries_longer_than_a_page_round_trip() {
    let mut entries = of_numbers(0..10, 100);
    for (n, bytes) in [(3_u64, 5_000), (5, 100_000), (6, 4064), (7, 4065), (8, 3_000_000)] {
        entries.insert(n.to_be_bytes().to_vec(), vec![7; bytes]);
    }
    let buckets = Buckets::from([(b"key".to_vec(), entries)]);
    assert_eq!(read(&file_of(&buckets)), Ok(buckets));
}

#[test]
fn entries_of_kilobytes_leave_little_padding() {
    for value_bytes in [2_100, 3_000, 4_130, 9_000] {
        let file = file_of(&Buckets::from([(b"key".to_vec(), of_numbers(0..1000, value_bytes))]));
        assert!(file.len() < 1070 * value_bytes, "{} bytes for {value_bytes}", file.len());
    }
}

#[test]
fn a_file_without_buckets_is_valid() {
    assert_eq!(read(&file_of(&Buckets::new())), Ok(Buckets::new()));
}

#[test]
fn a_single_valid_meta_page_is_enough() {
    let buckets = Buckets::from([(b"key".to_vec(), of_numbers(0..500, 50))]);
    let file = file_of(&buckets);
    for page in 0..2 {
        let mut corrupted = file.clone();
        corrupted[page * PAGE_BYTES + 20] ^= 1;
        assert_eq!(read(&corrupted).as_ref(), Ok(&buckets));
    }
    let mut corrupted = file;
    corrupted[20] ^= 1;
    corrupted[PAGE_BYTES + 20] ^= 1;
    assert!(read(&corrupted).expect_err("neither is sound").contains("no database"));
}

#[test]
fn page_cycles_and_invalid_page_numbers_are_errors() {
    let buckets = Buckets::from([(b"key".to_vec(), of_numbers(0..5000, 50))]);
    let file = file_of(&buckets);
    let pages = file.len() / PAGE_BYTES;
    let flags = |page: usize| file[page * PAGE_BYTES + 8];
    let branch = (3..pages).find(|page| flags(*page) == 1).expect("there is a branch");
    let leaf = (3..pages).find(|page| flags(*page) == 2).expect("there is a leaf");
    let cases: [(usize, usize, &[u8], &str); 10] = [
        (leaf, 36, &file[leaf * PAGE_BYTES + 20..][..4], "overlap"),
        (branch, 24, &(branch as u64).to_le_bytes(), "two places"),
        (branch, 24, &(1_u64 << 60).to_le_bytes(), "end of the file"),
        (branch, 24, &0_u64.to_le_bytes(), "neither"),
        (leaf, 0, &9999_u64.to_le_bytes(), "its ID is wrong"),
        (leaf, 8, &7_u16.to_le_bytes(), "neither"),
        (leaf, 10, &u16::MAX.to_le_bytes(), "more elements"),
        (leaf, 12, &u32::MAX.to_le_bytes(), "end of the file"),
        (leaf, 20, &u32::MAX.to_le_bytes(), "exceeds"),
        (leaf, 16, &1_u32.to_le_bytes(), "bucket within"),
    ];
    for (page, at, bytes, what) in cases {
        let mut corrupted = file.clone();
        let at = page * PAGE_BYTES + at;
        corrupted[at..at + bytes.len()].copy_from_slice(bytes);
        let error = read(&corrupted).expect_err("it is corrupt");
        assert!(error.contains(what), "{what}: {error}");
    }
    assert!(read(&file[..file.len() / 2]).is_err(), "it is cut");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn written_values_are_read_back(
        buckets in btree_map(
            vec(any::<u8>(), 1..20),
            btree_map(vec(any::<u8>(), 1..40), vec(any::<u8>(), 0..600), 0..60),
            0..8,
        ),
    ) {
        prop_assert_eq!(read(&file_of(&buckets)), Ok(buckets));
    }

    #[test]
    fn corruption_causes_an_error_at_most(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let buckets = Buckets::from([(b"key".to_vec(), of_numbers(0..500, 50))]);
        let mut file = file_of(&buckets);
        let at = at.index(file.len());
        file[at] = byte;
        drop(read(&file));
    }
}

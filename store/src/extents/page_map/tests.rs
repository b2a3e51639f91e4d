//! Edits and the stored form of page maps.

use std::collections::BTreeSet;

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::magnitude;
use proptest::collection::vec;
use proptest::prelude::any;

use super::*;

fn piece(page: u8, block: u32, count: usize) -> Piece {
    Piece {
        page,
        file: 0,
        block,
        crcs: vec![[7; 4]; count],
    }
}

#[test]
fn a_replaced_middle_leaves_both_ends() {
    let mut map = PageMap::default();
    assert_eq!(
        map.replace(&(0..10), vec![piece(0, 100, 10)]).1[0].count,
        10
    );
    let (dropped, mapped) = map.replace(&(3..5), vec![piece(3, 50, 2)]);
    assert_eq!(
        dropped,
        [BlockRun {
            file: 0,
            first: 103,
            count: 2
        }]
    );
    assert_eq!(
        mapped,
        [BlockRun {
            file: 0,
            first: 50,
            count: 2
        }]
    );
    assert_eq!(
        map.pieces(),
        [piece(0, 100, 3), piece(3, 50, 2), piece(5, 105, 5)]
    );
    assert_eq!(map.pieces_min(), 1);
    assert_eq!(PageMap::decode(&map.encode()), Ok(map.clone()));
    map.replace(&(3..5), vec![piece(3, 103, 2)]);
    assert_eq!(map.pieces(), [piece(0, 100, 10)], "neighbours are joined");
    assert_eq!(map.replace(&(0..256), vec![]).0[0].count, 10);
}

#[test]
fn the_worst_map_stays_below_a_page_of_the_database() {
    let pieces = (0..=255).map(|page| Piece {
        page,
        file: 250,
        block: 262_143 - 2 * u32::from(page),
        crcs: vec![[255; 4]],
    });
    let pieces: Vec<_> = pieces.collect();
    let mut map = PageMap::default();
    map.replace(&(0..256), pieces.clone());
    map.set_stamp(u64::MAX);
    assert_eq!((map.pieces(), map.pieces_count()), (pieces, 256));
    assert!(
        map.encode().len() + 64 <= 4096 - 256,
        "{} bytes",
        map.encode().len()
    );
}

#[test]
fn pieces_out_of_order_or_place_are_refused() {
    for pieces in [
        vec![piece(3, 0, 2), piece(4, 9, 1)],
        vec![piece(255, 0, 2)],
        vec![piece(0, u32::MAX, 1)],
        vec![piece(0, 0, 0)],
    ] {
        let stored = PageMapRecord { pieces }.to_stored();
        assert!(PageMap::decode(&stored).is_err());
    }
}

fn blocks(runs: &[BlockRun]) -> BTreeSet<BlockRun> {
    runs.iter().flat_map(|run| run.each()).collect()
}

/// Checks every view of `map` against the expected pages.
fn assert_holds(map: &PageMap, pages: &[Page]) {
    let pieces = map.pieces();
    assert_eq!(Vec::from_iter(pieces.iter().flat_map(pages_of)), pages);
    assert_eq!(map.pieces_count(), pieces.len());
    for pair in pieces.windows(2) {
        let end = (pair[0].pages().end, pair[0].file, pair[0].run().end());
        let start = (pair[1].pages().start, pair[1].file, pair[1].block);
        assert_ne!(end, start, "neighbours are joined");
    }
    assert!(
        map.runs()
            .flat_map(BlockRun::each)
            .eq(pages.iter().map(|it| it.run()))
    );
    assert_eq!(PageMap::decode(&map.encode()).as_ref(), Ok(map));
}

#[test]
fn replacements_match_an_array_of_pages_and_report_the_changed_blocks() {
    let range = (0..PAGES_PER_CHUNK, magnitude(9));
    let edits = vec((range, magnitude(64), 0..2_u32, any::<bool>()), 0..20);
    check_property(200, edits, |edits| {
        let (mut map, mut model) = (PageMap::default(), [None::<Page>; 256]);
        let mut unused = 1000..;
        for (round, ((start, count), holes, file, is_fresh)) in (0_u8..).zip(edits) {
            let range = start..PAGES_PER_CHUNK.min(start + u16::try_from(count).unwrap());
            for page in range.clone().map(|it| u8::try_from(it).unwrap()) {
                let is_written = holes.rotate_right(page.into()) & 1 == 0;
                model[usize::from(page)] = is_written.then(|| Page {
                    page,
                    file,
                    // A page's fixed block may be mapped already, or continue those of an earlier edit.
                    block: match is_fresh {
                        true => unused.next().unwrap(),
                        false => page.into(),
                    },
                    crc: [round, page, 0, 0],
                });
            }
            let pages = Vec::from_iter(model.iter().flatten().copied());
            let new = pages.iter().filter(|it| range.contains(&it.page.into()));
            let new = new.map(|it| Piece {
                page: it.page,
                file,
                block: it.block,
                crcs: vec![it.crc],
            });

            let before = blocks(&Vec::from_iter(map.runs()));
            let (dropped, mapped) = map.replace(&range, new.collect());
            map.set_stamp(round.into());

            assert_holds(&map, &pages);
            let after = blocks(&Vec::from_iter(map.runs()));
            assert_eq!(blocks(&dropped), &before - &after);
            assert_eq!(blocks(&mapped), &after - &before);
        }
    });
}

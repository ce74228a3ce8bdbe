//! Writes Bolt databases with inline, leaf, branch and overflow pages. It shares no code with the reader.

use std::collections::BTreeMap;

/// Small pages give a small file every kind of page.
pub const PAGE_BYTES: usize = 256;

/// The keys and values of each top-level bucket.
pub type Tables = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREE_LIST: u16 = 16;

const CHILDREN_MAX: usize = 3;

type Entry = (Vec<u8>, Vec<u8>);

pub fn write(tables: &Tables) -> Vec<u8> {
    let mut file = vec![0; 2 * PAGE_BYTES];
    let free = append(&mut file, leaf(&[], 0));
    let free_list = append(&mut file, [header(FREE_LIST, 1), free.to_le_bytes().to_vec()].concat());
    let buckets = Vec::from_iter(tables.iter().map(|(name, table)| {
        let entries =
            Vec::from_iter(table.iter().map(|(key, value)| (key.clone().into_bytes(), value.clone())));
        let value = match leaf(&entries, 0) {
            page if page.len() <= PAGE_BYTES / 2 => [vec![0; 16], page].concat(),
            _ => [tree(&mut file, &entries, 0), 0].map(u64::to_le_bytes).concat(),
        };
        (name.clone().into_bytes(), value)
    }));
    let root = tree(&mut file, &buckets, 1);
    let page_count = (file.len() / PAGE_BYTES) as u64;
    // The first meta page has the older transaction, whose tree is gone.
    for (id, root) in [(0, free), (1, root)] {
        let start = [0xed0c_daed, 2, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
        let rest = [root, 0, free_list, page_count, id as u64 + 7].map(u64::to_le_bytes).concat();
        let page = [header(META, 0), start, rest].concat();
        file[id * PAGE_BYTES..][..page.len()].copy_from_slice(&page);
        file[id * PAGE_BYTES] = id as u8;
    }
    set_checksums(&mut file);
    file
}

/// Computes the checksums of the meta pages that the file is long enough for.
pub fn set_checksums(file: &mut [u8]) {
    for page in file.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().take(2) {
        let mut hash = 14_695_981_039_346_656_037_u64;
        for byte in &page[16..72] {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(1_099_511_628_211);
        }
        page[72..80].copy_from_slice(&hash.to_le_bytes());
    }
}

/// Appends the pages of a tree, and returns its root.
fn tree(file: &mut Vec<u8>, entries: &[Entry], flags: u32) -> u64 {
    let page = leaf(entries, flags);
    if page.len() <= PAGE_BYTES || entries.len() == 1 {
        return append(file, page);
    }
    let children = Vec::from_iter(entries.chunks(entries.len().div_ceil(CHILDREN_MAX)));
    let (mut page, mut keys) = (header(BRANCH, children.len()), Vec::<u8>::new());
    for (at, child) in children.iter().enumerate() {
        let (offset, key) = (16 * (children.len() - at) + keys.len(), &child[0].0);
        page.extend([offset as u32, key.len() as u32].map(u32::to_le_bytes).concat());
        page.extend(tree(file, child, flags).to_le_bytes());
        keys.extend(key);
    }
    append(file, [page, keys].concat())
}

fn leaf(entries: &[Entry], flags: u32) -> Vec<u8> {
    let (mut page, mut data) = (header(LEAF, entries.len()), Vec::<u8>::new());
    for (at, (key, value)) in entries.iter().enumerate() {
        let offset = 16 * (entries.len() - at) + data.len();
        page.extend(
            [flags, offset as u32, key.len() as u32, value.len() as u32].map(u32::to_le_bytes).concat(),
        );
        data.extend(key.iter().chain(value));
    }
    [page, data].concat()
}

fn header(kind: u16, count: usize) -> Vec<u8> {
    [0, 0, 0, 0, kind, count as u16, 0, 0].map(u16::to_le_bytes).concat()
}

/// Appends a page with the overflow pages that it needs, and returns its number.
fn append(file: &mut Vec<u8>, mut page: Vec<u8>) -> u64 {
    let (id, count) = ((file.len() / PAGE_BYTES) as u64, page.len().div_ceil(PAGE_BYTES));
    page.resize(count * PAGE_BYTES, 0);
    page[..8].copy_from_slice(&id.to_le_bytes());
    page[12..16].copy_from_slice(&(count as u32 - 1).to_le_bytes());
    file.extend(page);
    id
}

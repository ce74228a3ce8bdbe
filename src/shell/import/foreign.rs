//! Recognizes binary files that users may try to import.

/// Returns what to do with a file that starts with `head`, if it has a known binary format.
pub(crate) fn describe(head: &[u8]) -> Option<&'static str> {
    Some(match head {
        [b'P', b'K', 3, 4, ..] => {
            "the file is a workbook or another ZIP archive: save it as CSV or unpack it, and use -format csv"
        }
        [0xd0, 0xcf, 0x11, 0xe0, ..] => "the file is an Excel workbook: save it as CSV, and use -format csv",
        [b'P', b'A', b'R', b'1', 0x15, ..] => "the file is Parquet: convert it to CSV, and use -format csv",
        [0x16, 0xd1, 0x16, 0xd1, ..] => {
            "the file is one of InfluxDB's TSM files: use `tidemarkd import-influxdb` on its whole directory"
        }
        // The magic number follows the header of the first page.
        _ if head.get(16..20) == Some(&[0xed, 0xda, 0x0c, 0xed]) => {
            "the file is InfluxDB 2's Bolt metadata: use `tidemarkd import-influxdb` on its whole directory"
        }
        _ => return None,
    })
}

//! HPACK's Huffman code (RFC 7541, section 5.2 and appendix B).
//!
//! The code is canonical, so the code lengths define it. The decoder's states are the tree's inner
//! nodes.

/// The end-of-string symbol, which must not appear in a string (section 5.2).
const END: usize = 256;

/// Code lengths in bits, by symbol.
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];

/// The longest code, in bits.
const LENGTH_MAX: u8 = 30;

/// The inner nodes of the tree: one less than its leaves.
const NODES: usize = 256;

/// The transition for four bits of input.
#[derive(Clone, Copy)]
struct Step {
    next: u8,
    symbol: u8,
    /// Whether the input completes a symbol. It completes at most one, since codes have at least
    /// five bits.
    complete: bool,
    /// Whether the input contains the end-of-string symbol.
    ended: bool,
}

static STEPS: [[Step; 16]; NODES] = steps(&tree());

/// The states in which a string may end: after a symbol, or after up to seven bits of padding,
/// which are ones.
static MAY_END: [bool; NODES] = may_end(&tree());

/// The children of each inner node: another inner node, or [`NODES`] plus a symbol.
const fn tree() -> [[u16; 2]; NODES] {
    let mut tree = [[0; 2]; NODES];
    let mut nodes = 1;
    let mut code: u32 = 0;
    let mut length = 1;
    while length <= LENGTH_MAX {
        let mut symbol = 0;
        while symbol <= END {
            if LENGTHS[symbol] == length {
                let mut node = 0;
                let mut bit = length;
                while bit > 1 {
                    bit -= 1;
                    let side = (code >> bit & 1) as usize;
                    if tree[node][side] == 0 {
                        tree[node][side] = nodes;
                        nodes += 1;
                    }
                    node = tree[node][side] as usize;
                }
                tree[node][(code & 1) as usize] = (NODES + symbol) as u16;
                code += 1;
            }
            symbol += 1;
        }
        code <<= 1;
        length += 1;
    }
    tree
}

const fn steps(tree: &[[u16; 2]; NODES]) -> [[Step; 16]; NODES] {
    let nothing = Step { next: 0, symbol: 0, complete: false, ended: false };
    let mut steps = [[nothing; 16]; NODES];
    let mut state = 0;
    while state < NODES {
        let mut bits = 0;
        while bits < 16 {
            let mut step = nothing;
            let mut node = state;
            let mut bit = 4;
            while bit > 0 {
                bit -= 1;
                let child = tree[node][bits >> bit & 1] as usize;
                if child < NODES {
                    node = child;
                } else {
                    node = 0;
                    step.complete = true;
                    step.ended |= child - NODES == END;
                    step.symbol = (child - NODES) as u8;
                }
            }
            step.next = node as u8;
            steps[state][bits] = step;
            bits += 1;
        }
        state += 1;
    }
    steps
}

const fn may_end(tree: &[[u16; 2]; NODES]) -> [bool; NODES] {
    let mut may = [false; NODES];
    let mut node = 0;
    let mut ones = 0;
    while ones <= 7 {
        may[node] = true;
        node = tree[node][1] as usize;
        ones += 1;
    }
    may
}

/// Appends the decoded string to `out`. `None` if `coded` is malformed.
pub(crate) fn decode(coded: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut state = 0;
    for byte in coded {
        for bits in [byte >> 4, byte & 15] {
            let step = STEPS[state][usize::from(bits)];
            if step.ended {
                return None;
            }
            if step.complete {
                out.push(step.symbol);
            }
            state = usize::from(step.next);
        }
    }
    MAY_END[state].then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(coded: &[u8]) -> Option<String> {
        let mut out = Vec::new();
        decode(coded, &mut out)?;
        Some(String::from_utf8(out).expect("it is text"))
    }

    /// RFC 7541, appendix C.4.
    #[test]
    fn the_standards_examples_are_read() {
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decoded(&example).as_deref(), Some("www.example.com"));
        assert_eq!(decoded(&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf]).as_deref(), Some("no-cache"));
        assert_eq!(decoded(&[]).as_deref(), Some(""));
    }

    #[test]
    fn padding_must_be_a_prefix_of_the_end_of_string_symbol() {
        // "0" is 00000, and the padding must be ones.
        assert_eq!(decoded(&[0b0000_0111]).as_deref(), Some("0"));
        assert_eq!(decoded(&[0b0000_0110]), None, "a zero among them");
        assert_eq!(decoded(&[0b0000_0111, 0xff]), None, "eight bits and more");
        assert_eq!(decoded(&[0xff, 0xff, 0xff, 0xff]), None, "the end itself");
    }
}

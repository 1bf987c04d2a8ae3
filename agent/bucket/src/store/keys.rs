//! Converts between the names of files and the keys of objects.
//!
//! A character that one side cannot have is replaced by a similar one, and `‛` marks a character
//! that only looks like such a replacement. Buckets contain these keys, and rclone uses them too.

const QUOTE: char = '‛';

/// Pairs a character of a name with its replacement in a key, or the reverse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Alphabet {
    /// Names have pictures such as `␉` where keys have control characters.
    S3,
    /// Keys have `＼` for a backslash, and `．` for a final period.
    Azure,
}

fn control_of(picture: char) -> Option<char> {
    match picture {
        '␁'..='␟' => char::from_u32(u32::from(picture) - u32::from('␀')),
        '␡' => Some('\x7f'),
        _ => None,
    }
}

fn picture_of(control: char) -> Option<char> {
    match control {
        '\x01'..='\x1f' => char::from_u32(u32::from(control) + u32::from('␀')),
        '\x7f' => Some('␡'),
        _ => None,
    }
}

impl Alphabet {
    /// The names whose keys would otherwise stand for `.` and `..`.
    fn dots(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Alphabet::S3 => &[],
            Alphabet::Azure => &[("．", "．"), ("．．", ".．")],
        }
    }

    /// Whether a quote before this character is the same in names and keys.
    fn keeps_quote(self, next: char) -> bool {
        matches!(next, '／' | '␀') || self == Alphabet::Azure && control_of(next).is_some()
    }

    pub(super) fn key(self, path: &str) -> String {
        let keys: Vec<String> = path.split('/').map(|name| self.key_of_name(name)).collect();
        keys.join("/")
    }

    fn key_of_name(self, name: &str) -> String {
        if let Some((_, key)) = self.dots().iter().find(|pair| pair.0 == name) {
            return (*key).to_owned();
        }
        let (mut key, mut rest) = (String::new(), name.chars().peekable());
        while let Some(character) = rest.next() {
            let next = rest.peek().copied().unwrap_or('/');
            match (self, character) {
                (_, QUOTE) if self.keeps_quote(next) => key.push(QUOTE),
                (Alphabet::S3, QUOTE) if control_of(next).is_some() => key.extend(rest.next()),
                (_, QUOTE) => key.extend([QUOTE, QUOTE]),
                (Alphabet::S3, _) => key.push(control_of(character).unwrap_or(character)),
                (Alphabet::Azure, '\\') => key.push('＼'),
                (Alphabet::Azure, '.') if next == '/' => key.push('．'),
                (Alphabet::Azure, '＼') => key.extend([QUOTE, character]),
                (Alphabet::Azure, '．') if next == '/' => key.extend([QUOTE, character]),
                (Alphabet::Azure, _) => key.push(character),
            }
        }
        key
    }

    pub(super) fn name(self, key: &str) -> String {
        if let Some((name, _)) = self.dots().iter().find(|pair| pair.1 == key) {
            return (*name).to_owned();
        }
        let (mut name, mut rest) = (String::new(), key.chars().peekable());
        while let Some(character) = rest.next() {
            match (self, character, rest.peek().copied()) {
                (_, QUOTE, Some(QUOTE)) | (Alphabet::Azure, QUOTE, Some('＼' | '．')) => {
                    name.extend(rest.next());
                }
                (Alphabet::S3, ..) if control_of(character).is_some() => {
                    name.extend([QUOTE, character]);
                }
                (Alphabet::S3, ..) => name.push(picture_of(character).unwrap_or(character)),
                (Alphabet::Azure, '＼', _) => name.push('\\'),
                (Alphabet::Azure, '．', None) => name.push('.'),
                (Alphabet::Azure, ..) => name.push(character),
            }
        }
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::is_name;

    #[test]
    fn keys_are_those_that_buckets_already_have() {
        for (name, s3, azure) in [
            ("a b é%+.txt ", "a b é%+.txt ", "a b é%+.txt "),
            ("a‛b", "a‛‛b", "a‛‛b"),
            ("a／b", "a／b", "a／b"),
            ("a‛／b", "a‛／b", "a‛／b"),
            ("a\\b", "a\\b", "a＼b"),
            ("a＼b", "a＼b", "a‛＼b"),
            ("a.", "a.", "a．"),
            ("a．", "a．", "a‛．"),
            ("a．b", "a．b", "a．b"),
            ("a␉b", "a\tb", "a␉b"),
            ("a‛␉b", "a␉b", "a‛␉b"),
        ] {
            assert_eq!(Alphabet::S3.key(name), s3);
            assert_eq!(Alphabet::Azure.key(name), azure);
        }
        assert_eq!(Alphabet::Azure.key("a./b."), "a．/b．");
    }

    #[test]
    fn every_name_comes_back_unchanged() {
        let mut random = fastrand::Rng::with_seed(1);
        let characters = ['a', '.', '．', '\\', '＼', '／', '␉', '␀', '␡', QUOTE];
        for _ in 0..20_000 {
            let name: String = (0..random.usize(1..6))
                .filter_map(|_| random.choice(characters))
                .collect();
            for alphabet in [Alphabet::S3, Alphabet::Azure]
                .into_iter()
                .filter(|_| is_name(&name))
            {
                assert_eq!(alphabet.name(&alphabet.key(&name)), name, "{alphabet:?}");
            }
        }
    }
}

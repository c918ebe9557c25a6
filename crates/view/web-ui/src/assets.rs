//! The files that all pages share.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    str::FromStr,
};

/// The header `Content-Security-Policy` of all responses. It allows no inline code and no other origin.
pub const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; \
     connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const STYLE: &str = include_str!("../assets/style.css");
const SCRIPT: &str = include_str!("../assets/app.js");
const ICON: &str = include_str!("../assets/icon.svg");

/// Minimum contrast of white text on the top bar: level AA of the Web Content Accessibility Guidelines.
const CONTRAST_MIN: f64 = 4.5;

/// The background of the top bar. White text on it is readable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BarColor(u32);

/// Reason why a text is not a [`BarColor`].
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum BarColorError {
    /// The text is not a color.
    #[error("expected six hexadecimal digits, such as '#7a1f2b'")]
    Syntax,
    /// The color is too light. Contains its contrast.
    #[error(
        "white text on this color has a contrast of {0:.1}:1, and needs {CONTRAST_MIN}:1; choose a darker color"
    )]
    TooLight(f64),
}

impl FromStr for BarColor {
    type Err = BarColorError;

    fn from_str(text: &str) -> Result<Self, BarColorError> {
        let digits = text.strip_prefix('#').unwrap_or(text);
        if digits.len() != 6 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(BarColorError::Syntax);
        }
        let color = u32::from_str_radix(digits, 16).map_err(|_| BarColorError::Syntax)?;
        let [_, red, green, blue] = color.to_be_bytes().map(|channel| match f64::from(channel) / 255.0 {
            share if share <= 0.04045 => share / 12.92,
            share => ((share + 0.055) / 1.055).powf(2.4),
        });
        let contrast = 1.05 / (0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05);
        if contrast >= CONTRAST_MIN {
            Ok(Self(color))
        } else {
            Err(BarColorError::TooLight((contrast * 10.0).floor() / 10.0))
        }
    }
}

impl From<BarColor> for String {
    fn from(BarColor(color): BarColor) -> Self {
        format!("#{color:06x}")
    }
}

/// A file for browsers.
#[derive(Clone, Copy, Debug)]
pub struct Asset<'a> {
    /// The header `Content-Type`.
    pub media_type: &'static str,
    /// The content.
    pub text: &'a str,
}

/// The stylesheet, the script and the icon of one master.
#[derive(Debug)]
pub struct Assets {
    style: String,
    icon: String,
    version: String,
}

impl Assets {
    /// Creates the assets, with the default color if `color` is `None`.
    pub fn new(color: Option<BarColor>) -> Self {
        let mut style = STYLE.to_owned();
        let mut icon = ICON.to_owned();
        if let Some(color) = color.map(String::from) {
            // Only white has enough contrast on every allowed color.
            style += &format!(":root {{ --cluster: {color}; --cluster-text: #fff; }}\n");
            icon = icon.replace("#0d3b3e", &color);
        }
        let mut hasher = DefaultHasher::new();
        (&style, &icon, SCRIPT).hash(&mut hasher);
        Self { style, icon, version: format!("{:016x}", hasher.finish()) }
    }

    /// A hash of all assets. Their URLs contain it as the parameter `v`, so browsers can cache them forever.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Returns the asset with this file name.
    pub fn get(&self, name: &str) -> Option<Asset<'_>> {
        let (media_type, text) = match name {
            "style.css" => ("text/css; charset=utf-8", &*self.style),
            "app.js" => ("text/javascript; charset=utf-8", SCRIPT),
            "icon.svg" => ("image/svg+xml", &*self.icon),
            _ => return None,
        };
        Some(Asset { media_type, text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dark_colors_are_accepted() {
        assert_eq!("#7a1f2b".parse(), Ok(BarColor(0x7a1f2b)));
        assert_eq!("767676".parse(), Ok(BarColor(0x767676)));
        assert_eq!("#777777".parse::<BarColor>(), Err(BarColorError::TooLight(4.4)));
        for wrong in ["", "red", "#123", "#+12345", "#000000;}"] {
            assert_eq!(wrong.parse::<BarColor>(), Err(BarColorError::Syntax), "{wrong}");
        }
    }

    #[test]
    fn the_color_changes_the_stylesheet_and_its_version() {
        let plain = Assets::new(None);
        let red = Assets::new(Some(BarColor(0x7a1f2b)));
        assert!(red.style.contains("--cluster: #7a1f2b") && red.icon.contains("#7a1f2b"));
        assert_ne!(plain.version(), red.version());
    }
}

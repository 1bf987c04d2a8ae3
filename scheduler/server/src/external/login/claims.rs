//! Verifies an ID token, and reads a user's name and groups from the provider's claims. Nothing
//! here uses the network.

use serde_json::Value;
use trainyard_shared::names::check_user_id;

use super::signature::signed_claims;
use crate::config::login::OidcConfig;

/// How far the provider's clock may be ahead. Most providers set `nbf` to the time of issue.
const CLOCK_SKEW_S: f64 = 300.0;

/// The claims of a valid ID token. `nonce` is empty in the device flow, which has none. `now_s` is
/// the Unix time.
///
/// # Errors
/// What is wrong with the token, to follow the words "the ID token".
pub(super) fn verify(
    (issuer, client_id): (&str, &str),
    keys: &[Value],
    token: &str,
    nonce: &str,
    now_s: f64,
) -> Result<Value, String> {
    let claims = signed_claims(token, keys)?;
    if claims["iss"] != issuer {
        return Err(format!(
            "has the wrong issuer: {} instead of {issuer}",
            claims["iss"]
        ));
    }
    let audiences = match &claims["aud"] {
        Value::Array(all) => all.as_slice(),
        one => std::slice::from_ref(one),
    };
    if !audiences.iter().any(|audience| audience == client_id) {
        return Err(format!(
            "has the wrong audience: {} instead of {client_id}",
            claims["aud"]
        ));
    }
    let is_ours = claims["azp"] == client_id || claims["azp"].is_null() && audiences.len() == 1;
    let expiry_s = claims["exp"].as_f64().filter(|_| claims["iat"].is_number());
    let problem = if !is_ours {
        "has the wrong audience: it was issued to another client"
    } else if expiry_s.ok_or("is malformed (`exp` and `iat` must be numbers)")? <= now_s {
        "has expired by the scheduler's clock"
    } else if claims["nbf"]
        .as_f64()
        .is_some_and(|from_s| from_s > now_s + CLOCK_SKEW_S)
    {
        "is not valid yet by the scheduler's clock"
    } else if !nonce.is_empty() && claims["nonce"] != nonce {
        "has the nonce of another sign-in"
    } else if !claims["sub"].as_str().is_some_and(is_subject) {
        "has no valid subject"
    } else {
        return Ok(claims);
    };
    Err(problem.to_owned())
}

/// Whether this is a subject as the standard defines it: 1 to 255 printable ASCII characters.
pub fn is_subject(text: &str) -> bool {
    (1..=255).contains(&text.len()) && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// A claim by its name, or by a path such as `realm_access.roles`.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    let nested = || {
        name.split('.')
            .try_fold(claims, |value, key| value.get(key))
    };
    claims.get(name).or_else(nested)
}

/// The name for a new user, if the claims have a valid one. An email address must be verified.
pub(super) fn username(config: &OidcConfig, claims: &Value) -> Option<String> {
    let name = claim(claims, &config.username_claim)?.as_str()?;
    // Amazon Cognito sends a string.
    let is_verified = claims["email_verified"] == true || claims["email_verified"] == "true";
    let name = match config.username_claim.as_str() {
        "email" if !is_verified || !name.contains('@') => return None,
        "email" => name.to_ascii_lowercase(),
        _ => name.to_owned(),
    };
    let is_valid = check_user_id(&name).is_ok() && !name.starts_with(['-', '.']);
    is_valid.then_some(name)
}

/// The user's groups, if the claims list them.
pub(super) fn groups(config: &OidcConfig, claims: &Value) -> Option<Vec<String>> {
    match claim(claims, &config.groups_claim)? {
        Value::String(one) => Some(vec![one.clone()]),
        Value::Array(all) => {
            let names = all.iter().filter_map(Value::as_str);
            Some(names.map(str::to_owned).collect())
        }
        _ => None,
    }
}

/// Whether the claims only say that the user has groups, as those of Entra ID do for a user with
/// too many.
pub(super) fn has_overage(config: &OidcConfig, claims: &Value) -> bool {
    let name = config.groups_claim.as_str();
    !claims["_claim_names"][name].is_null() || name == "groups" && !claims["hasgroups"].is_null()
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    fn config() -> OidcConfig {
        OidcConfig {
            issuer: "https://id.example".into(),
            client_id: "ty".into(),
            ..OidcConfig::default()
        }
    }

    /// Verifies a valid token with these changes, signed with the key from `seed`. The provider's
    /// key is from seed 1.
    fn verified(changes: &Value, algorithm: &str, seed: u8) -> Result<Value, String> {
        let key = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let mut claims = json!({
            "iss": "https://id.example", "aud": "ty", "sub": "17", "iat": 1, "exp": 9_000_000_000_u64, "nonce": "n", "groups": ["a"],
        });
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }
        let parts = [json!({ "alg": algorithm }), claims];
        let signed = parts.map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
        let signed = signed.join(".");
        let signature = URL_SAFE_NO_PAD.encode(key(seed).sign(signed.as_bytes()));
        let x = URL_SAFE_NO_PAD.encode(key(1).public_key());
        let keys = [json!({ "kty": "OKP", "crv": "Ed25519", "x": x })];
        verify(
            ("https://id.example", "ty"),
            &keys,
            &format!("{signed}.{signature}"),
            "n",
            2.0,
        )
    }

    #[test]
    fn only_a_token_of_this_provider_for_this_client_and_sign_in_is_valid() {
        let claims = verified(&json!({}), "EdDSA", 1).unwrap();
        assert_eq!(claims["sub"], "17");
        assert_eq!(groups(&config(), &claims).unwrap(), ["a"]);
        verified(&json!({ "aud": ["x", "ty"], "azp": "ty" }), "EdDSA", 1).unwrap();
        for (changes, why) in [
            (json!({ "iss": "https://other.example" }), "wrong issuer"),
            (json!({ "aud": "x" }), "wrong audience"),
            (json!({ "aud": ["x", "ty"] }), "wrong audience"),
            (json!({ "azp": "x" }), "wrong audience"),
            (json!({ "nonce": "m" }), "nonce"),
            (json!({ "nonce": null }), "nonce"),
            (json!({ "exp": 2 }), "expired"),
            (json!({ "nbf": 8_000_000_000_u64 }), "not valid yet"),
            (json!({ "sub": "" }), "subject"),
        ] {
            let error = verified(&changes, "EdDSA", 1).unwrap_err();
            assert!(error.contains(why), "{changes}: {error}");
        }
        for (algorithm, seed) in [("EdDSA", 2), ("none", 1), ("HS256", 1)] {
            let error = verified(&json!({}), algorithm, seed).unwrap_err();
            assert!(error.contains("signature"), "{algorithm}: {error}");
        }
    }

    #[test]
    fn an_email_address_names_a_user_only_if_it_is_verified() {
        let name = |email: &str, verified: Value| {
            username(
                &config(),
                &json!({ "email": email, "email_verified": verified }),
            )
        };
        assert_eq!(
            name("Ann@lab.example", json!(true)).unwrap(),
            "ann@lab.example"
        );
        assert_eq!(name("ann@lab.example", json!(false)), None);
        assert_eq!(name("ann@lab.example", Value::Null), None);
        assert_eq!(name("ann@lab.example", json!("false")), None);
        assert!(name("ann@lab.example", json!("true")).is_some());
        for wrong in ["admin", "a/b@lab.example", "-a@lab.example"] {
            assert_eq!(name(wrong, json!(true)), None, "{wrong}");
        }
    }

    #[test]
    fn groups_may_be_nested_or_single() {
        let config = OidcConfig {
            groups_claim: "realm.roles".into(),
            ..config()
        };
        let found = |claims| groups(&config, &claims);
        assert_eq!(
            found(json!({ "realm": { "roles": ["a", 1] } })).unwrap(),
            ["a"]
        );
        assert_eq!(found(json!({ "realm.roles": "b" })).unwrap(), ["b"]);
        assert_eq!(found(json!({ "groups": ["a"] })), None);
    }

    #[test]
    fn the_types_of_other_claims_do_not_matter() {
        let odd = json!({
            "updated_at": "2026-01-02T03:04:05Z", "email_verified": "true", "locale": {}, "address": "here", "amr": "pwd", "phone_number": 1,
        });
        assert_eq!(verified(&odd, "EdDSA", 1).unwrap()["address"], "here");
        assert!(
            verified(&odd, "EdDSA", 2)
                .unwrap_err()
                .contains("signature")
        );
        assert!(verified(&json!({ "exp": null }), "EdDSA", 1).is_err());
    }
}

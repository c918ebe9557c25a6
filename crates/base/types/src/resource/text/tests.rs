use super::*;

fn parse(text: &str) -> Result<Resources, ResourceTextError> {
    parse_resources(text, &Role::any())
}

#[test]
fn resource_texts_are_printed_in_canonical_form() {
    let table = [
        ("cpus:4;mem:1024", "cpus:4;mem:1024"),
        (" mem : 1 024 ; cpus : 0.5 ", "cpus:0.5;mem:1024"),
        ("ports:[5-9, 1-2,3-4];set:{b, a}", "ports:[1-9];set:{a, b}"),
        ("cpus:1;cpus:2;cpus(eng):1", "cpus:3;cpus(eng):1"),
        ("cpus(*):1;cpus:1", "cpus:2"),
        ("cpus(eng,ops):1;cpus(eng,):2", "cpus(eng,):2;cpus(eng,ops):1"),
        ("cpus(eng)(eng/web,ops):1", "cpus(eng)(eng/web,ops):1"),
        ("cpus{REV}:4;cpus:1", "cpus:1;cpus{REV}:4"),
        ("cpus(eng){REV}:4", "cpus(eng){REV}:4"),
        ("cpus:0;ports:[];set:{};;\nmem:1", "mem:1"),
        ("cpus:0.1234", "cpus:0.123"),
        ("mem:1.5G;disk(eng,ops):64MB", "disk(eng,ops):64;mem:1536"),
        ("", ""),
    ];
    for (text, expect) in table {
        assert_eq!(parse(text).map(|resources| resources.to_string()), Ok(expect.to_owned()), "{text:?}");
    }
}

#[test]
fn reservations_for_too_long_roles_are_rejected() {
    assert!(parse(&format!("cpus({}):1", "a".repeat(256))).is_err());
}

#[test]
fn the_default_role_applies_to_resources_without_a_role() {
    let resources = parse_resources("cpus:1;mem(*):2;disk(b):3", &Role::from("a")).expect("good");
    assert_eq!(resources.to_string(), "cpus(a):1;disk(b):3;mem:2");
}

#[test]
fn errors_name_the_piece() {
    let table = [
        ("cpus:1;mem", "\"mem\" is not of the form name:value"),
        (":1", "\":1\" is not of the form name:value"),
        ("cpus(eng:1", "\"cpus(eng:1\" is not of the form name:value"),
        ("cpus(*,ops):1", "\"cpus(*,ops):1\" is not of the form name:value"),
        ("disk[vol]:1", "\"disk[vol]:1\" is not of the form name:value"),
        ("cpus{SHARED}:1", "\"cpus{SHARED}:1\" is not of the form name:value"),
        ("cpus:many", "the value in \"cpus:many\" is not a valid number"),
        ("cpus:1G", "the value in \"cpus:1G\" is not a valid number"),
        ("mem:1X", "the value in \"mem:1X\" is not a size such as 512M or 1.5G"),
        ("cpus:0.0001", "the value in \"cpus:0.0001\" rounds to zero"),
        ("ports:[9-1]", "\"ports:[9-1]\" does not contain valid ranges"),
        ("ports:[1-2", "\"ports:[1-2\" does not contain valid ranges"),
        ("ports:[1-2,]", "\"ports:[1-2,]\" does not contain valid ranges"),
        ("set:{a,a}", "\"set:{a,a}\" does not contain a valid set"),
        ("set:{a,}", "\"set:{a,}\" does not contain a valid set"),
        ("cpus(a/):1", "the role in \"cpus(a/):1\" is invalid"),
        (
            "cpus(a)(b,p):1",
            "\"cpus(a)(b,p):1\": a refined reservation needs a principal and a descendant of the previous role",
        ),
        (
            "cpus(a)(a/b):1",
            "\"cpus(a)(a/b):1\": a refined reservation needs a principal and a descendant of the previous role",
        ),
        ("cpus:-1", "resource cpus is negative"),
        ("cpus:1;cpus:[1-2]", "resource cpus has values of different kinds"),
        ("m:9000000000000000;m:9000000000000000", "the sum of m exceeds the limit of 9.2e15"),
    ];
    for (text, expect) in table {
        assert_eq!(parse(text).expect_err(text).to_string(), expect);
    }
}

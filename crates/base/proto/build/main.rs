//! Compiles all `.proto` files in the folder `proto/`, without `protoc`.
//!
//! For the messages of `mesos.v1*`, the build script also generates the JSON mapping (`json.rs`,
//! `shapes.rs`). For all messages of `mesos`, it generates the tables of required fields (`required.rs`).

#![expect(clippy::print_stdout, reason = "this is how a build script talks to cargo")]

mod json;
mod names;
mod required;
mod schema;
mod services;
mod shapes;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use heck::ToSnakeCase;
use prost_build::Config;
use prost_types::{DescriptorProto, FileDescriptorSet, field_descriptor_proto::Type};

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("../../../proto").canonicalize()?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    println!("cargo::rerun-if-changed={}", root.display());
    println!("cargo::rerun-if-changed=build");

    let descriptors = compile(&root)?;
    write_descriptors(&descriptors, &out.join("descriptors.bin"))?;
    fs::write(out.join("commented_descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;

    let schema = schema::Schema::of(&descriptors, "mesos.v1");
    fs::write(out.join("mesos_json.rs"), json::generate(&schema))?;
    fs::write(out.join("mesos_shapes.rs"), shapes::generate(&schema))?;

    let mut checked = schema::Schema::of(&descriptors, "mesos");
    checked.messages.extend(schema::Schema::of(&descriptors, "mesarch.v1.api").messages);
    fs::write(out.join("mesos_required.rs"), required::generate(&checked))?;

    generate_messages(descriptors)?;
    Ok(())
}

/// Parses and checks all files below `root`. Errors contain the file, line and column.
fn compile(root: &Path) -> Result<FileDescriptorSet, Box<dyn Error>> {
    let mut files = Vec::new();
    list_protos(root, &mut files)?;
    files.sort();

    let mut compiler = protox::Compiler::new([root])?;
    compiler.include_imports(true).include_source_info(true);
    compiler.open_files(&files).map_err(|error| format!("{error:?}"))?;
    Ok(compiler.file_descriptor_set())
}

fn list_protos(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            list_protos(&path, files)?;
        } else if path.extension().is_some_and(|ext| ext == "proto") {
            files.push(path);
        }
    }
    Ok(())
}

/// Writes the descriptors without comments, because every binary contains them.
fn write_descriptors(descriptors: &FileDescriptorSet, path: &Path) -> io::Result<()> {
    let mut stripped = descriptors.clone();
    for file in &mut stripped.file {
        file.source_code_info = None;
    }
    fs::write(path, prost::Message::encode_to_vec(&stripped))
}

/// Generates messages and gRPC services, one file per package, and `modules.rs`, which nests them like the
/// packages.
fn generate_messages(mut descriptors: FileDescriptorSet) -> io::Result<()> {
    for message in descriptors.file.iter_mut().flat_map(|file| &mut file.message_type) {
        remove_deprecation(message);
    }

    let mut config = Config::new();
    derive_cluster_json(&mut config, &descriptors);
    config
        .bytes(["."])
        .btree_map(["."])
        .skip_debug([".mesarch.instructions.TeamLogin"])
        .service_generator(Box::new(services::Generator))
        .include_file("modules.rs")
        .compile_fds(descriptors)
}

/// Derives JSON for the messages of `mesarch.v1.cluster`, and names in lower case for its enums.
fn derive_cluster_json(config: &mut Config, descriptors: &FileDescriptorSet) {
    const PACKAGE: &str = ".mesarch.v1.cluster";
    let names = "#[derive(strum::Display, strum::EnumString, strum::IntoStaticStr, strum::VariantArray)]\n\
                 #[strum(serialize_all = \"snake_case\")]";
    config
        .enum_attribute(PACKAGE, names)
        .message_attribute(PACKAGE, "#[derive(serde::Serialize)]")
        .message_attribute(format!("{PACKAGE}.Amounts"), "#[serde(transparent)]");

    let files = descriptors.file.iter().filter(|file| file.package() == &PACKAGE[1..]);
    for message in files.flat_map(|file| &file.message_type) {
        for field in message.field.iter().filter(|field| field.r#type() == Type::Enum) {
            let name = &field.type_name()[PACKAGE.len() + 1..];
            let path = match name.split_once('.') {
                Some((outer, inner)) => format!("{}::{inner}", outer.to_snake_case()),
                None => name.to_owned(),
            };
            config.field_attribute(
                format!("{PACKAGE}.{}.{}", message.name(), field.name()),
                format!("#[serde(serialize_with = \"crate::cluster_json::name::<{path}, _>\")]"),
            );
        }
    }
}

/// Removes the deprecation of fields. Fields that Mesos has deprecated are still part of its API, so a
/// warning for each use would not help.
fn remove_deprecation(message: &mut DescriptorProto) {
    for field in &mut message.field {
        if let Some(options) = &mut field.options {
            options.deprecated = None;
        }
    }
    for nested in &mut message.nested_type {
        remove_deprecation(nested);
    }
}

//! Reads the `.proto` files for the build scripts of the three protocol crates. It uses protox, so
//! that no system `protoc` is needed.

use std::error::Error;
use std::path::Path;

use prost_types::FileDescriptorSet;
use tonic_prost_build::Config;

/// Compiles all files in `directories` below `root`. Also writes the descriptors, with and
/// without comments, to `commented.bin` and `descriptors.bin` in `OUT_DIR`.
pub(crate) fn read(root: &str, directories: &[&str]) -> Result<FileDescriptorSet, Box<dyn Error>> {
    let mut files = Vec::new();
    for directory in directories {
        println!("cargo:rerun-if-changed={root}/{directory}");
        for entry in std::fs::read_dir(Path::new(root).join(directory))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            // Editors leave hidden lock files with the same extension.
            if name.ends_with(".proto") && !name.starts_with('.') {
                files.push(format!("{directory}/{name}"));
            }
        }
    }
    files.sort();
    let mut compiler = protox::Compiler::new([root])?;
    compiler.include_source_info(true).include_imports(true);
    compiler.open_files(files)?;
    let descriptors = compiler.file_descriptor_set();
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    let out = Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(
        out.with_file_name("commented.bin"),
        prost::Message::encode_to_vec(&descriptors),
    )?;
    std::fs::write(out, prost::Message::encode_to_vec(&bare))?;
    Ok(descriptors)
}

pub(crate) fn config() -> Config {
    let mut config = Config::new();
    // Ordered maps: the same state must encode to the same bytes on every scheduler.
    config.btree_map(["."]).enable_type_names();
    config
}

//! Clients of Azure Batch AI against a group that `trainyard dev` runs, by the commands and
//! programs of `docs/user/batch-ai.md` as they are printed.

mod az;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use trainyard_e2e::cluster::{Binary, binary};
use trainyard_e2e::output;

/// Placeholders for the directories that the page puts in /tmp. Scripts also contain paths of the
/// checkout, which may be /tmp/trainyard itself.
const DATA: &str = "@data@";
const SHARE: &str = "@share@";

/// Replaces the page's directories with their placeholders.
fn with_placeholders(printed: &str) -> String {
    printed
        .replace("/tmp/trainyard", DATA)
        .replace("/tmp/data", SHARE)
}

fn repository() -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    path.canonicalize().unwrap()
}

/// A program of `tests/setup/frameworks`.
fn installed(environment: &str, program: &str) -> PathBuf {
    let path = repository().join(format!("target/frameworks/{environment}/bin/{program}"));
    assert!(
        path.exists(),
        "{}: run tests/setup/frameworks",
        path.display()
    );
    path
}

fn page() -> String {
    fs::read_to_string(repository().join("docs/user/batch-ai.md")).unwrap()
}

/// The fenced blocks of that language behind a heading.
fn blocks(page: &str, heading: &str, language: &str) -> Vec<String> {
    let section = page.split_once(&format!("\n## {heading}\n")).unwrap().1;
    let section = section.split("\n## ").next().unwrap();
    let begin = format!("```{language}\n");
    let blocks = section.split(&begin).skip(1);
    blocks
        .map(|rest| with_placeholders(rest.split_once("```").unwrap().0))
        .collect()
}

/// Runs a script while the group runs that the page starts, on a network of its own, and gives what
/// the script printed. `more`: further flags of the group. Programs in `bin` of the directory stand
/// before those of the nodes.
fn beside_a_group(folder: &Path, more: &str, script: &str) -> String {
    let page = page();
    let start = page.split_once("```sh\n").unwrap().1;
    let start = with_placeholders(start.split_once("```").unwrap().0.trim());
    let binaries = binary(Binary::Command).unwrap();
    let whole = format!(
        "ip link set lo up\n\
         # The NFS server of a file server finds no address, not even its own, on a host that has none but loopback.\n\
         ip link add name site type bridge; ip address add 192.0.2.1/24 dev site\n\
         export PATH={binaries}:$PATH HOME={folder} PYTHONDONTWRITEBYTECODE=1\n\
         export TRAINYARD_AGENT_PATH={folder}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\n\
         {start} {more} >dev.log 2>&1 &\n\
         dev=$!\n\
         trap 'kill $dev; wait $dev || true; cat dev.log >&2' EXIT\n\
         until grep -q '^ready' dev.log; do kill -0 $dev; sleep 0.2; done\n\
         {script}",
        binaries = binaries.parent().unwrap().display(),
        folder = folder.display(),
    );
    let local = |name: &str| folder.join(name).display().to_string();
    let whole = whole
        .replace(DATA, &local("trainyard"))
        .replace(SHARE, &local("data"));
    let mut command = Command::new("unshare");
    command
        .args(["--net", "bash", "-ec", &whole])
        .current_dir(folder);
    output(&mut command).unwrap()
}

/// A directory that the users of jobs may pass through.
fn folder() -> TempDir {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = TempDir::new().unwrap();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    folder
}

/// Writes a program of the page, for a group with its data in this directory.
fn write_program(folder: &Path, program: &str) {
    let data = folder.join("trainyard").display().to_string();
    fs::write(folder.join("program.py"), program.replace(DATA, &data)).unwrap();
}

#[test]
fn programs_with_the_sdk_run_as_they_are_printed() {
    let page = page();
    let folder = folder();
    let [program, principal] = blocks(&page, "Python", "python").try_into().unwrap();
    let [files] = blocks(&page, "Files for jobs", "python")
        .try_into()
        .unwrap();
    let list = "\nprint([w.name for w in BatchAIManagementClient(credentials, 's', base_url='https://127.0.0.1:8443').workspaces.list()])\n";
    let logs = "logs = client.jobs.list_output_files('group', 'sdk', 'first', 'hello', models.JobsListOutputFilesOptions(outputdirectoryid='stdouterr'))\n\
                names = [file.name for file in logs]\n\
                assert names == ['execution.log', 'stderr.txt', 'stdout.txt'], names\n";
    write_program(
        folder.path(),
        &(program + logs + &principal + list + &files),
    );
    let python = installed("batchai", "python");
    let script = format!(
        "export REQUESTS_CA_BUNDLE={DATA}/clients/admin/tls/ca.pem\n{} program.py\ncat {SHARE}/scripts/train.py\n",
        python.display()
    );
    let said = beside_a_group(folder.path(), "", &script);
    assert_eq!(
        said,
        "succeeded hello from Batch AI\n\n['sdk']\n['train.py']\nprint(\"hello\")"
    );
}

/// The requests of Azure's libraries, by a plain Python.
const BARE: &str = r#"
import re, sys, urllib.request
base, token = 'http://127.0.0.1:8444', open('DATA/clients/admin/token').read().strip()

def ask(method, path, body=None, **headers):
    headers = {'Authorization': 'Bearer ' + token, **{name.replace('_', '-'): value for name, value in headers.items()}}
    request = urllib.request.Request(base + path, body, headers, method=method)
    try:
        with urllib.request.urlopen(request) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, re.sub('.*<Code>|</Code>.*', '', error.read().decode())

files, blobs = ('/batchai/storage/%s/account/data' % service for service in ('file', 'blob'))
print('before', *ask('PUT', files + '?restype=share'), *ask('PUT', files + '/early?restype=directory'))
workspace = '/subscriptions/s/resourceGroups/g/providers/Microsoft.BatchAI/workspaces/w?api-version=2018-05-01'
print('workspace', ask('PUT', workspace, b'{"location": "here"}')[0])
print('share', *ask('PUT', files + '?restype=share'))
print('directory', *ask('PUT', files + '/scripts?restype=directory'))
print('again', *ask('PUT', files + '/scripts?restype=directory'))
print('file', *ask('PUT', files + '/scripts/a.py', x_ms_type='file', x_ms_content_length='6'))
for first, part in (3, b'def'), (0, b'abc'):
    print('part', *ask('PUT', files + '/scripts/a.py?comp=range', part, x_ms_range='bytes=%d-%d' % (first, first + 2), x_ms_write='update'))
print('behind its end', *ask('PUT', files + '/scripts/a.py?comp=range', b'xyz', x_ms_range='bytes=4-6', x_ms_write='update'))
print('read', *ask('GET', files + '/scripts/a.py'), *ask('GET', files + '/scripts/a.py', x_ms_range='bytes=1-2'))
for id, part in ('Mg==', b'2'), ('MQ==', b'1'), ('MQ==', b'one '):
    print('block', *ask('PUT', blobs + '/set/b?comp=block&blockid=' + id, part))
print('hidden', *ask('GET', blobs + '?restype=container&comp=list&prefix=set/')[1].count('<Name>') * '.')
list = b'<BlockList><Latest>MQ==</Latest><Latest>Mg==</Latest></BlockList>'
print('joined', *ask('PUT', blobs + '/set/b?comp=blocklist', list), *ask('GET', blobs + '/set/b'))
print('once more', *ask('PUT', blobs + '/set/b?comp=blocklist', list))
print('whole', *ask('PUT', blobs + '/set/c', b'c' * 2000000, x_ms_blob_type='BlockBlob'))
names = re.findall('<Name>(.*?)</Name>', ask('GET', blobs + '?restype=container&comp=list')[1])
print('listed', *names)
for path in '..%2Fout', 'set/..%2F..%2Fout', 'a%00b':
    print('outside', *ask('PUT', blobs + '/' + path, b'x', x_ms_blob_type='BlockBlob'))
print('other', *ask('PUT', files.replace('data', 'unbound') + '?restype=share'))
token = 'ty_wrong'
print('stranger', *ask('GET', files + '/scripts/a.py'))
"#;

#[test]
fn files_for_jobs_come_by_http() {
    let folder = folder();
    write_program(folder.path(), &BARE.replace("DATA", DATA));
    let said = beside_a_group(
        folder.path(),
        "",
        "python3 program.py\nls -A . trainyard/..\n",
    );
    let expected = "\
        before 409 ShareAlreadyExists 201 \n\
        workspace 200\n\
        share 409 ShareAlreadyExists\n\
        directory 201 \n\
        again 409 ResourceAlreadyExists\n\
        file 201 \n\
        part 201 \n\
        part 201 \n\
        behind its end 400 InvalidParameter\n\
        read 200 abcdef 206 bc\n\
        block 201 \n\
        block 201 \n\
        block 201 \n\
        hidden\n\
        joined 201  200 one 2\n\
        once more 400 InvalidParameter\n\
        whole 201 \n\
        listed scripts/a.py set/b set/c\n\
        outside 400 InvalidParameter\n\
        outside 400 InvalidParameter\n\
        outside 409 OperationNotAllowed\n\
        other 404 ShareNotFound\n\
        stranger 401 AuthenticationFailed\n";
    assert!(said.starts_with(expected), "{said}");
    assert!(!said.contains("\nout\n"), "{said}");
}

/// A program that knows nothing of Trainyard: it names Azure's hosts, and signs its files with the
/// key of an account.
const OF_2018: &str = r#"
import os
import requests
from azure.common.credentials import ServicePrincipalCredentials
from azure.mgmt.batchai import BatchAIManagementClient
from azure.storage.blob import BlockBlobService
from azure.storage.file import FileService

credentials = ServicePrincipalCredentials(client_id='admin', secret=os.environ['SECRET'], tenant='tenant')
client = BatchAIManagementClient(credentials, 'subscription')
client.workspaces.create('group', 'old', 'eastus').result()

files = FileService('account', 'a2V5')
print(files.create_share('data', fail_on_exist=False), files.exists('data'), files.exists('data', 'scripts'))
print(files.create_directory('data', 'scripts', fail_on_exist=False), files.create_directory('data', 'scripts', fail_on_exist=False))
large = os.urandom(9 << 20)  # in three parts, which are sent side by side
open('large', 'wb').write(large)
files.create_file_from_path('data', 'scripts', 'large', 'large')
print(files.get_file_to_bytes('data', 'scripts', 'large').content == large)
print([file.name for file in files.list_directories_and_files('data')])

blobs = BlockBlobService('account', 'a2V5')
blobs.create_container('data', fail_on_exist=False)
blobs.create_blob_from_text('data', 'set/small.txt', 'small')
blobs.MAX_SINGLE_PUT_SIZE = 1 << 20  # so that it is sent in blocks
blobs.create_blob_from_path('data', 'set/large', 'large')
print(blobs.get_blob_to_bytes('data', 'set/large').content == large, blobs.get_blob_to_text('data', 'set/small.txt').content)
print([blob.name for blob in blobs.list_blobs('data', prefix='set/')], blobs.exists('data', 'set/none'))
for wrong in ('../outside', 'set/../../outside'):  # the library makes the container `outside` of both
    try:
        blobs.create_blob_from_text('data', wrong, 'x')
    except Exception as error:
        print(error.status_code)
try:
    files.delete_share('data')
except Exception as error:
    print(error.status_code)
for name in ('small.txt', 'large'):
    try:
        blobs.delete_blob('data', 'set/' + name, if_match='"0x1"')
    except Exception as error:
        assert error.status_code == 412
    blobs.delete_blob('data', 'set/' + name, if_match=blobs.get_blob_properties('data', 'set/' + name).properties.etag)
files.delete_file('data', 'scripts', 'large')
for name in ('set', 'scripts'):
    files.delete_directory('data', name)
print(files.delete_share('data'))
try:
    requests.get('https://others.blob.core.windows.net/samples/data.zip')
except requests.ConnectionError:
    print('what the site does not know is looked for at Azure')
"#;

#[test]
fn programs_that_name_azure_send_their_files_by_the_shim() {
    let folder = folder();
    write_program(folder.path(), OF_2018);
    let script = format!(
        "export REQUESTS_CA_BUNDLE={DATA}/clients/admin/tls/ca.pem SECRET=$(cat {DATA}/clients/admin/token)\n\
         PYTHONPATH={} BATCHAI_URL=https://127.0.0.1:8443 {} program.py\n",
        repository().join("deploy/shim").display(),
        installed("batchai", "python").display()
    );
    let said = beside_a_group(folder.path(), "", &script);
    let expected = "\
        False True False\n\
        True False\n\
        True\n\
        ['scripts']\n\
        True small\n\
        ['set/large', 'set/small.txt'] False\n\
        404\n404\n409\n\
        True\n\
        what the site does not know is looked for at Azure\n";
    assert_eq!(said, expected);
}

#[test]
fn every_operation_of_the_sdk_works() {
    let check = repository().join("tests/data/batchai/sdk-check.py");
    let script = format!(
        "{} {} http://127.0.0.1:8444 --token $(cat {DATA}/clients/admin/token) --share data 1>&2\n",
        installed("batchai", "python").display(),
        check.display()
    );
    beside_a_group(folder().path(), "", &script);
}

/// Runs public programs of 2018, from `TRAINYARD_BATCHAI_PROGRAMS`: each has a
/// directory with a script `run`, and in `dev` the flags that say what its names mean here.
#[test]
#[ignore = "needs tests/setup/frameworks and TRAINYARD_BATCHAI_PROGRAMS"]
fn public_programs_run_as_they_are() {
    let programs = PathBuf::from(std::env::var_os("TRAINYARD_BATCHAI_PROGRAMS").unwrap());
    let mut count = 0;
    for program in fs::read_dir(&programs).unwrap() {
        let program = program.unwrap().path();
        let Ok(flags) = fs::read_to_string(program.join("dev")) else {
            continue;
        };
        println!("{}", program.display());
        let folder = folder();
        let flags = flags.replace("DIR", &folder.path().display().to_string());
        let script = format!(
            "cp -r {}/. program; ln -s program/bin bin; cd program\n\
             export REQUESTS_CA_BUNDLE={DATA}/clients/admin/tls/ca.pem SECRET=$(cat {DATA}/clients/admin/token)\n\
             export PATH={}:$PATH PYTHONPATH={} BATCHAI_URL=https://127.0.0.1:8443\n\
             bash -e run 1>&2\n",
            program.display(),
            installed("batchai", "python").parent().unwrap().display(),
            repository().join("deploy/shim").display(),
        );
        beside_a_group(folder.path(), flags.trim(), &script);
        count += 1;
    }
    assert!(count > 0, "no program in {}", programs.display());
}

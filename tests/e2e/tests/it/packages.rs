//! The packages on hosts as Debian installs them, with a real systemd: `docs/admin/` as it is
//! printed, from the installation to the last file that a purge leaves.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use trainyard_e2e::cluster::{Binary, binary};
use trainyard_e2e::hosts::{Manager, Net, Uml};

use crate::admin_page::{Page, make_packages, make_packages_with};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
const MEMORY_MIB: u32 = 2048;
/// What is there of the packages, but for the notes of dpkg: everything that was written since the
/// host was booted lies there.
const OURS: &str = "cd /run/above && find etc/files usr/files var/files /usr/lib/systemd /etc/systemd -name '*trainyard*' -prune \
                    -not -path 'var/files/lib/dpkg/*' | sort";
const PIDS: &str = "systemctl show --property=MainPID --value trainyard-agent trainyard-scheduler";
const STATUS: &str = "trainyard status";

/// A host with its own kernel.
pub(crate) struct Machine {
    uml: Uml,
    /// The packages lie there, and the page begins there.
    folder: PathBuf,
}

impl Machine {
    pub(crate) fn boot(net: &Net, name: &str, folder: &Path) -> Self {
        let uml = Uml::boot_with(Manager::Packages, net, name, folder, MEMORY_MIB);
        let mut machine = Self {
            uml: uml.unwrap(),
            folder: folder.to_owned(),
        };
        machine.run("mount -t tmpfs tmpfs /root");
        machine
    }

    /// Runs commands as root there.
    pub(crate) fn run(&mut self, commands: &str) -> String {
        let script = self.folder.join(format!("{}.commands", self.uml.name()));
        fs::write(&script, commands).unwrap();
        let command = format!(
            "export HOME=/root; cd {} && bash -e {} 2>&1",
            self.folder.display(),
            script.display()
        );
        self.uml.run(&command, COMMAND_TIMEOUT).unwrap()
    }
}

#[test]
fn the_life_of_a_site_with_its_own_kernel_goes_as_it_is_printed() {
    let page = Page::read();
    let net = Net::new().unwrap();
    let folder = TempDir::with_prefix("trainyard-packages-").unwrap();
    make_packages(folder.path());
    let mut s1 = Machine::boot(&net, "s1", folder.path());
    let mut gpu01 = Machine::boot(&net, "gpu01", folder.path());

    s1.run(page.commands("Install the packages"));
    gpu01.run(page.commands("Install the packages"));
    the_programs_are_there_with_manual_and_completion(&mut s1);
    let lines = s1.run(page.commands("Start the first scheduler and join nodes"));
    let said = gpu01.run(page.line_of("Start the first scheduler and join nodes", &lines));
    assert!(said.contains("trainyard-agent is running"), "{said}");
    let said = s1.run(page.commands("Run a first job"));
    assert!(said.contains("hello from gpu01\n"), "{said}");
    slurms_commands_work_in_a_login_shell_on_a_node_without_their_package(&mut s1, &mut gpu01);

    let commands = page.commands("Save a backup and check the site");
    // There may well be something to look after on a machine in memory.
    let said = s1.run(&commands.replace(STATUS, &format!("{STATUS} || [ $? = 3 ]")));
    for words in ["Z.backup\n", "1 timers listed", "1 of 1 responding"] {
        assert!(said.contains(words), "{words:?} is not in\n{said}");
    }
    let said = s1.run(page.commands("Drain a node for maintenance"));
    assert!(said.contains("new disks"), "{said}");
    // For dpkg an installation over itself is an upgrade like any other.
    let upgrade = ["Upgrade or downgrade", "Install the packages"].map(|it| page.commands(it));
    a_job_outlives_an_upgrade(upgrade, &mut s1, &mut gpu01);

    s1.run(page.commands("Keep the files that a recovery needs"));
    s1.run(
        "systemctl disable --now trainyard-scheduler\n\
         rm -r /etc/trainyard/scheduler /var/lib/trainyard-scheduler/* /root/.config/trainyard",
    );
    let said = s1.run(page.commands("Recover from the loss of all schedulers"));
    for words in ["starts at boot", "know this address", "succeeded"] {
        assert!(said.contains(words), "{words:?} is not in\n{said}");
    }
    let said = s1.run("trainyard run -- hostname");
    assert!(said.contains("\ngpu01\n"), "{said}");
    a_removal_leaves_data_and_names_it(&page, &mut s1, &mut gpu01);
}

/// Debian's rpm has no record of the installed libraries, and needs a writable place for its
/// database.
const RPM: &str = "rpm --dbpath /var/lib/rpm --nodeps";

#[test]
fn nightly_rpm_packages_are_installed_upgraded_and_erased_with_their_own_kernel() {
    let page = Page::read();
    let net = Net::new().unwrap();
    let directory = TempDir::with_prefix("trainyard-packages-").unwrap();
    for (name, version) in [("old", "0.1.0~git1"), ("new", "0.1.0")] {
        let options = ["--format", "rpm,tar", "--package-version", version];
        make_packages_with(&directory.path().join(name), &options);
    }
    let mut s1 = Machine::boot(&net, "s1", directory.path());
    let mut gpu01 = Machine::boot(&net, "gpu01", directory.path());
    for machine in [&mut s1, &mut gpu01] {
        machine.run(&format!("{RPM} -U old/trainyard*.rpm"));
        let installed = machine.run(
            "stat -c %a /etc/trainyard/agent /etc/trainyard/scheduler; id -un trainyard trainyard-scheduler\n\
             systemctl is-enabled trainyard-agent || true; echo '# edited' >>/etc/default/trainyard-agent",
        );
        assert_eq!(
            installed,
            "700\n700\ntrainyard\ntrainyard-scheduler\ndisabled\n"
        );
    }
    let title = "Start the first scheduler and join nodes";
    let lines = s1.run(page.commands(title));
    gpu01.run(page.line_of(title, &lines));
    let said = s1.run(page.commands("Run a first job"));
    assert!(said.contains("hello from gpu01\n"), "{said}");

    let upgrade = format!("{RPM} -U new/trainyard*.rpm");
    a_job_outlives_an_upgrade([&upgrade, &upgrade], &mut s1, &mut gpu01);
    let changed = s1.run(&format!(
        "{RPM} -V trainyard trainyard-slurm trainyard-agent trainyard-scheduler || true"
    ));
    assert_eq!(changed, "S.5....T.  c /etc/default/trainyard-agent\n");
    assert_eq!(
        gpu01.run("systemctl is-enabled trainyard-agent"),
        "enabled\n"
    );

    for (machine, kept) in [
        (
            &mut s1,
            "/etc/trainyard/scheduler/scheduler.toml /var/lib/trainyard-scheduler/*",
        ),
        (
            &mut gpu01,
            "/etc/trainyard/agent/agent.toml /etc/default/trainyard-agent.rpmsave",
        ),
    ] {
        machine.run(&format!(
            "{RPM} -e trainyard trainyard-slurm trainyard-agent trainyard-scheduler; ls {kept}"
        ));
        let left = "pgrep -l trainyard || true; find /usr/bin /usr/lib/systemd /etc/systemd -name 'trainyard*'";
        assert_eq!(machine.run(left), "");
    }
}

/// A site without packages, with a job that continues until there is a file.
const BY_HAND: &str = "cp older/* /usr/local/bin; cd /root
trainyard-scheduler init --out site --member 1=s1:7400 --node s1 --client admin
mkdir .config; cp -r site/clients/admin .config/trainyard
sed -i 's|^data_dir.*|data_dir = \"/var/lib/trainyard-agent\"|' site/nodes/s1/agent.toml
trainyard-scheduler run --config site/members/1/scheduler.toml >scheduler.log 2>&1 & echo $! >pids
trainyard-agent run --config site/nodes/s1/agent.toml >agent.log 2>&1 & echo $! >>pids
trainyard workspace create -n demo
trainyard cluster create -w demo -n all --target 1
trainyard experiment create -w demo -n first
cat >long.yaml <<'YAML'
nodeCount: 1
stdOutErrPathPrefix: /var/tmp
customToolkitSettings:
  commandLine: echo begun; until [ -e /run/go-on ]; do sleep 0.2; done; echo done
YAML
trainyard job create -w demo -e first -c all -n long -f long.yaml
until trainyard job logs -w demo -e first -n long | grep begun; do sleep 0.2; done";

/// With `TRAINYARD_OLDER_BIN_DIR` from the last release, else from today's.
#[test]
fn a_site_that_was_started_by_hand_takes_the_packages_with_its_own_kernel() {
    let page = Page::read();
    let net = Net::new().unwrap();
    let folder = TempDir::with_prefix("trainyard-packages-").unwrap();
    make_packages(folder.path());
    let today = binary(Binary::Command).unwrap();
    let older = std::env::var_os("TRAINYARD_OLDER_BIN_DIR").map(PathBuf::from);
    let older = older.unwrap_or_else(|| today.parent().unwrap().to_owned());
    fs::create_dir(folder.path().join("older")).unwrap();
    for program in ["trainyard", "trainyard-agent", "trainyard-scheduler"] {
        let copy = folder.path().join("older").join(program);
        fs::copy(older.join(program), copy).unwrap();
    }

    let mut s1 = Machine::boot(&net, "s1", folder.path());
    s1.run(BY_HAND);
    s1.run(page.commands("Install the packages"));
    s1.run("kill $(cat /root/pids); for pid in $(cat /root/pids); do while kill -0 $pid 2>/dev/null; do sleep 0.1; done; done");
    s1.run("rm /usr/local/bin/trainyard*");
    s1.run(page.commands("Move a manual installation to the packages"));
    let said = s1.run(
        "touch /run/go-on; trainyard job wait -w demo -e first -n long; trainyard job logs -w demo -e first -n long\n\
         trainyard job show -w demo -e first -n long; trainyard node token create",
    );
    // One attempt has written both lines.
    assert!(said.contains("begun\ndone\n"), "{said}");
    assert!(!said.contains("Attempt 2"), "{said}");
    assert!(said.contains("trainyard-agent join"), "{said}");
    // Later jobs can write to the files of earlier ones.
    let account = s1.run("trainyard run -w demo -e first -- id -un 2>/dev/null");
    assert_eq!(account, "nobody\n");
}

fn the_programs_are_there_with_manual_and_completion(machine: &mut Machine) {
    let packaged = machine.run(
        "for program in trainyard trainyard-agent trainyard-scheduler; do $program --version; dpkg --verify $program; done\n\
         ls /usr/share/man/man1/trainyard-job-create.1.gz /usr/share/man/man8/trainyard-agent.8.gz \
         /usr/share/bash-completion/completions/trainyard-scheduler\n\
         systemctl is-enabled trainyard-agent trainyard-scheduler || true",
    );
    let lines: Vec<&str> = packaged.lines().collect();
    assert_eq!(lines.len(), 8, "{packaged}");
    assert!(lines[0].starts_with("trainyard 0."), "{packaged}");
    // They wait for their configuration.
    assert_eq!(lines[6..], ["disabled", "disabled"], "{packaged}");
}

fn slurms_commands_work_in_a_login_shell_on_a_node_without_their_package(
    s1: &mut Machine,
    gpu01: &mut Machine,
) {
    gpu01.run("dpkg -r trainyard-slurm");
    s1.run(
        "export PATH=/usr/lib/trainyard-slurm/bin:$PATH\n\
         printf '#!/bin/bash -l\\nsinfo -h -o %%P,%%N\\n' | sbatch --wait --chdir=/ --output=/run/lock/sinfo.out",
    );
    assert_eq!(gpu01.run("cat /run/lock/sinfo.out"), "all*,gpu01\n");
}

/// `upgrade` has the commands for the two machines.
fn a_job_outlives_an_upgrade(upgrade: [&str; 2], s1: &mut Machine, gpu01: &mut Machine) {
    s1.run(
        "trainyard run --detach -n long -- 'id -un; until [ -e /run/go-on ]; do sleep 0.2; done; echo done'\n\
         until trainyard job logs -w demo -e runs -n long | grep -x trainyard; do sleep 0.2; done",
    );
    let before = (s1.run(PIDS), gpu01.run(PIDS));
    s1.run(upgrade[0]);
    gpu01.run(upgrade[1]);
    let after = (s1.run(PIDS), gpu01.run(PIDS));
    assert!(before.0 != after.0 && before.1 != after.1, "{after:?}");
    gpu01.run("touch /run/go-on");
    let ended = s1.run(
        "trainyard job wait -w demo -e runs -n long\ntrainyard job logs -w demo -e runs -n long\n\
         ps -C trainyard-schedu -o user:32=",
    );
    // One attempt has written both lines.
    assert!(ended.contains("trainyard\ndone\n"), "{ended}");
    assert!(ended.contains("trainyard-scheduler\n"), "{ended}");
}

fn a_removal_leaves_data_and_names_it(page: &Page, s1: &mut Machine, gpu01: &mut Machine) {
    for (machine, named, left, settings) in [
        (
            s1,
            [
                "left /etc/trainyard/scheduler",
                "Left /var/backups/trainyard",
            ],
            "etc/files/trainyard\nvar/files/backups/trainyard\nvar/files/lib/trainyard-scheduler\n",
            "scheduler\n",
        ),
        (
            gpu01,
            ["left /var/lib/trainyard-agent", "left the user trainyard"],
            "var/files/lib/trainyard-agent\n",
            "",
        ),
    ] {
        let said = machine.run(page.commands("Remove the packages"));
        for words in named {
            assert!(said.contains(words), "{said}");
        }
        assert_eq!(machine.run(OURS), left);
        let rest = "[ ! -e /etc/trainyard ] || ls /etc/trainyard; pgrep -l trainyard || true";
        assert_eq!(machine.run(rest), settings);
    }
}

//! Shell scripts that work in a host's default image directory.

use crate::site::Host;

pub const POOL: &str = "/var/lib/libvirt/images";

/// Runs `script` in the image directory of `host`.
pub fn in_pool(host: &Host, script: &str) -> String {
    host.run("sh", &["-ec", &format!("mkdir -p {POOL}; cd {POOL}; {script}")])
}

/// Returns a script that covers `folder` with a mount that hangs, until the process in the file `holders` is killed.
pub fn hang_script(folder: &str) -> String {
    // Nobody reads the FUSE device, so each access waits as on a hard NFS mount without its server.
    format!(
        "exec 3<>/dev/fuse; mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other none {folder}; \
         sleep 300 >/dev/null 2>&1 & echo $! >>holders"
    )
}

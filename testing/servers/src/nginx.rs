//! A private nginx with WebDAV.

use std::fs;
use std::path::PathBuf;

use crate::server::{Home, Server, ServerError, Sign, at_free_ports, find};

/// Starts a server. Every client may read and write every file.
///
/// # Errors
/// [`ServerError`], if nginx is not installed or does not start.
pub fn start() -> Result<Server, ServerError> {
    let program = find("nginx", "nginx", "nginx")?;
    at_free_ports(1, |ports| {
        let home = Home::new("nginx")?;
        fs::create_dir(home.path().join("files"))?;
        home.write("nginx.conf", settings(ports[0]).as_bytes())?;
        let mut command = home.command(&program);
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]);
        command.arg(home.path());
        let sign = Sign::Answer {
            port: ports[0],
            question: "OPTIONS / HTTP/1.0\r\n\r\n",
            words: "HTTP/",
        };
        Server::new("http", home, ports[0], command, sign).started()
    })
}

/// Returns the server's document root.
#[must_use]
pub fn files(server: &Server) -> PathBuf {
    server.directory().join("files")
}

/// Configures one foreground process that keeps all its files below its directory.
fn settings(port: u16) -> String {
    format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr;\n\
         events {{ worker_connections 512; }}\n\
         http {{\n\
           access_log off; client_body_temp_path body; proxy_temp_path proxy;\n\
           fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;\n\
           server {{\n\
             listen 127.0.0.1:{port}; root files; client_max_body_size 0;\n\
             location / {{\n\
               dav_methods PUT DELETE MKCOL COPY MOVE; create_full_put_path on;\n\
             }}\n\
           }}\n\
         }}\n"
    )
}

//! The files of the web page, which are the same for every cluster.

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

/// Each file's path, content type and content.
const FILES: [(&str, &str, &str); 5] = [
    ("/", "text/html; charset=utf-8", include_str!("page.html")),
    ("/ui/base.css", STYLE, include_str!("base.css")),
    ("/ui/page.css", STYLE, include_str!("page.css")),
    ("/ui/page.js", SCRIPT, include_str!("page.js")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

/// The modules that `page.js` imports, by their names below `/ui/page/`.
const MODULES: &[(&str, &str)] = &[
    ("charts.js", include_str!("page/charts.js")),
    ("clients.js", include_str!("page/clients.js")),
    ("cluster.js", include_str!("page/cluster.js")),
    ("difference.js", include_str!("page/difference.js")),
    ("editor.js", include_str!("page/editor.js")),
    ("elements.js", include_str!("page/elements.js")),
    ("key.js", include_str!("page/key.js")),
    ("keys.js", include_str!("page/keys.js")),
    ("leases.js", include_str!("page/leases.js")),
    ("locks.js", include_str!("page/locks.js")),
    ("login.js", include_str!("page/login.js")),
    ("problems.js", include_str!("page/problems.js")),
    ("ranges.js", include_str!("page/ranges.js")),
    ("requests.js", include_str!("page/requests.js")),
    ("routes.js", include_str!("page/routes.js")),
    ("services.js", include_str!("page/services.js")),
    ("session.js", include_str!("page/session.js")),
    ("state.js", include_str!("page/state.js")),
    ("text.js", include_str!("page/text.js")),
    ("usage.js", include_str!("page/usage.js")),
    ("users.js", include_str!("page/users.js")),
    ("values.js", include_str!("page/values.js")),
    ("watch.js", include_str!("page/watch.js")),
    ("widgets.js", include_str!("page/widgets.js")),
];

/// The content type and the content of the file at `path`.
pub(super) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    match path.strip_prefix("/ui/page/") {
        Some(name) => {
            MODULES.iter().find(|module| module.0 == name).map(|module| (SCRIPT, module.1))
        }
        None => FILES.iter().find(|file| file.0 == path).map(|file| (file.1, file.2)),
    }
}

# The configuration of the manual's site, for Zensical. deploy/site adds the navigation, from the list in docs/README.md.
site_name: shoal
site_description: A node agent that knows a cluster's hardware without a server, places workers, and runs jobs
copyright: Apache-2.0
# Plain .html files, so that any file server can serve the site.
use_directory_urls: false
theme:
  font: false # no request to a font server
  features: [navigation.tabs, navigation.footer, navigation.top, search.highlight, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [site.css]
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}
validation:
  invalid_links: true
  invalid_link_anchors: true

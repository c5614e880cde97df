# The manual as a site: see tools/docs. The navigation comes from the README.md of docs/ and its folders.
site_name: ringlog
hooks: [docs/site/hooks.py]
exclude_docs: |
  /site/*.py
  __pycache__/
not_in_nav: |
  /repository/
  /internals/
extra_css: [site/ringlog.css]
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
theme:
  name: material
  font: false # it would come from another host
  features: [content.code.copy, navigation.footer, navigation.prune, search.highlight]
markdown_extensions:
  - pymdownx.highlight:
      pygments_lang_class: true # for the style of diagrams
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # as on GitHub
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false
            docstring_options: {warnings: false, returns_multiple_items: false, returns_named_value: false}
            extensions: [docs/site/docstrings.py]
            filters: ["!^_(?!_a?iter__$)", "!^(of|on_forked)$"]
            inherited_members: true
            merge_init_into_class: true
            separate_signature: true # Ruff wraps the long ones
            show_bases: false
            show_if_no_docstring: true # aliases, and the methods that AsyncAdmin derives from Admin
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false

"""Parts of the dashboard and of the tools' reports: SVG charts and self-contained HTML pages."""

"""Building blocks of reports: terminal tables, SVG line charts and self-contained HTML pages."""

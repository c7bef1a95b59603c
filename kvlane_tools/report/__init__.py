"""Parts of the tools' reports: terminal tables, charts of distributions and warnings."""

"""Present the results of `shared.diagnosis`: `text_report` in a terminal, `html_report` as a page for a browser."""

"""Requirements: their terms, the check against a record, and the reasons why a term fails."""

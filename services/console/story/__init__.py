"""What has happened, told to people: facts as sentences, one lease's story, a recovery as a drawing.

It reads facts and changes nothing; their stamps are for people, and decide nothing. Begin with `_text`, the table of all
sentences; `_story` says which facts belong to one lease, and tells them.
"""

from ._story import Story, StoryLine, concerned, is_over, last_recovery, search
from ._text import account, is_detail, sentence, took
from ._timeline import Timeline, beside, build, result, show_timeline, write_trace
from ._watch import FactPrinter, in_full
from ._writes import WriteEffect, effects

"""Did a real run obey? Event traces of real engines, and TLC's verdict on them."""

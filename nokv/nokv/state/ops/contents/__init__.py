"""Commands that give files their contents: publish, copy, import and staged trees."""

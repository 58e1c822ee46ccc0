"""Write-back: the changes of one view are answered from memory, and committed in batches."""

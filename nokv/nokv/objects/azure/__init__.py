"""What the store on Azure Blob Storage needs: its settings and errors."""
